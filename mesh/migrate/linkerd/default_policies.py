"""Conversion of the default inbound policy, which applies to the ports that no Server selects.

An ALLOW policy closes all ports of its pods, so the other ports need rules of their own. Linkerd's cluster-wide default
is not among its resources. While it is unknown, these ports stay closed.
"""

from collections.abc import Collection, Iterable, Sequence
from typing import Final

from mesh.migrate.conversion import Field, Unconvertible
from mesh.migrate.linkerd import clients
from mesh.migrate.linkerd.authorization import AUDIT, callers, write_policy
from mesh.migrate.linkerd.inputs import Inputs, Resource
from mesh.migrate.linkerd.servers import Server
from mesh.migrate.linkerd.settings import ACCESS_POLICIES
from mesh.migrate.linkerd.workloads import DEFAULT_POLICY, REQUIRE_IDENTITY, UNKNOWN_PORT, Cluster, Workload
from mesh.migrate.selectors import Labels, selectable

_OPEN: Final = "all-unauthenticated"
_NAME: Final = "default-inbound"


def convert_defaults(inputs: Inputs, cluster: Cluster, servers: Iterable[Server]) -> None:
    """Write the policies for the ports without a Server, in each namespace of the input."""
    by_namespace: dict[str, list[Server]] = {}
    for server in (one for one in servers if not one.is_for_proxy):
        by_namespace.setdefault(server.resource.namespace, []).append(server)
    sources = dict(inputs.incomplete)
    sources |= {namespace: found[0].resource for namespace, found in cluster.workloads.items()}
    sources |= {namespace: found[0].resource for namespace, found in by_namespace.items()}
    sources |= {one.name: one for one in inputs.of("Namespace")}
    for namespace, source in sources.items():
        _convert_namespace(inputs, cluster, source, by_namespace.get(namespace, []))


def _convert_namespace(inputs: Inputs, cluster: Cluster, source: Resource, servers: Sequence[Server]) -> None:
    namespace, report = source.namespace, inputs.report
    annotation = source.annotations.get(DEFAULT_POLICY) if source.kind == "Namespace" else None
    default = _policy(inputs, annotation, inputs.settings.default_policy)
    policies = {one: _workload_policy(inputs, one, default) for one in cluster.workloads.get(namespace, ())}
    if not default and (servers or "" in policies.values()):
        effect = "pods with a Server deny calls to their other ports, and other pods" if servers else "pods"
        reason = f"in {namespace}, {effect} get no default policy, whatever Linkerd's is; pass -default-inbound-policy"
        report.warn(source.document["metadata"]["name"], reason)
    elif default not in ("", "deny") and source.kind != "Namespace":
        reason = f"the Namespace {namespace} is not in the input, so {default} applies even if its annotation differs"
        report.warn(source.document["metadata"]["name"], f"{reason}; add the Namespace")
    if inputs.is_closed(namespace):
        write_policy(inputs, source, _NAME, {}, [])
        return
    if not servers and {default, *policies.values()} <= {"", _OPEN}:
        return
    taken = {scope.port for server in servers for scope in server.scopes}
    if all(server.problem is None and not server.is_closed for server in servers):
        taken.discard(UNKNOWN_PORT)
    # Rules add up, so a rule for the whole namespace must not exceed the policy of any workload.
    is_shared = UNKNOWN_PORT not in taken and all(_is_within(default, one) for one in policies.values())
    if default:
        _write(inputs, source, _NAME, {}, default if is_shared else "deny", taken)
        if default != "deny" and (taken or not is_shared):
            ports = f"the ports {', '.join(map(str, sorted(taken)))}" if is_shared else "all ports"
            reason = f"workloads in {namespace} that are not in the input deny calls to {ports} without a Server"
            report.warn(source.document["metadata"]["name"], reason)
    for workload, policy in policies.items():
        labels = cluster.selector_of(workload)
        if _narrower_ports(servers, labels):
            labels = selectable(workload.labels)
        alike = cluster.with_labels(namespace, labels)
        ports_here = {port for one in alike for server in servers for port in server.ports_of(one.labels, one.ports)}
        ports_here |= _narrower_ports(servers, labels)
        if not policy or (is_shared and policy == default and (policy == "deny" or ports_here == taken)):
            continue
        if UNKNOWN_PORT in ports_here or not all(_is_within(policy, policies[one]) for one in alike):
            reason = "its ports without a Server are denied: a Server's port is unknown, or its labels are ambiguous"
            report.warn(workload.resource.document["metadata"]["name"], reason)
            _write(inputs, workload.resource, f"{_NAME}-{workload.resource.name}", labels, "deny", ())
        else:
            _write(inputs, workload.resource, f"{_NAME}-{workload.resource.name}", labels, policy, ports_here)


def _narrower_ports(servers: Sequence[Server], labels: Labels) -> set[int]:
    """Return the ports of Servers for some of the pods with these labels. Those pods may not be in the input."""
    scopes = (scope for server in servers for scope in server.scopes)
    return {one.port for one in scopes if one.port != UNKNOWN_PORT and labels.items() < one.labels.items()}


def _is_within(policy: str, other: str) -> bool:
    """Return whether `other` admits every caller that `policy` does."""
    is_narrowest = policy == "cluster-authenticated" and other not in ("", "deny")
    return policy in ("deny", other) or other in (_OPEN, "audit") or is_narrowest


def _policy(inputs: Inputs, annotation: Field | None, inherited: str) -> str:
    if annotation is None:
        return inherited
    try:
        return annotation.required().choice(*ACCESS_POLICIES)
    except Unconvertible as error:
        inputs.report.error(error.field, str(error))
        return "deny"


def _workload_policy(inputs: Inputs, workload: Workload, inherited: str) -> str:
    policy = _policy(inputs, workload.annotations.get(DEFAULT_POLICY), inherited)
    if REQUIRE_IDENTITY not in workload.annotations:
        return policy
    inputs.report.warn(workload.annotations[REQUIRE_IDENTITY], "all ports without a Server require an identity")
    return "all-authenticated" if policy == "audit" else policy.replace("-un", "-") or "deny"


def _write(inputs: Inputs, source: Resource, name: str, labels: Labels, policy: str, taken: Collection[int]) -> None:
    sources = clients.default_sources(policy, inputs.settings)
    ports = {"to": [{"operation": {"notPorts": [str(port) for port in sorted(taken)]}}]} if taken else {}
    write_policy(inputs, source, name, labels, [callers(sources) | ports] if sources else [])
    if policy == "audit":
        inputs.report.warn(source.document["metadata"]["name"], AUDIT)
    if clients.admits_plaintext(sources):
        inputs.report.warn(source.document["metadata"]["name"], f"with the policy {policy}, {clients.PLAINTEXT}")
