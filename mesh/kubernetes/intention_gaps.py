"""The intentions that miss the pods for which they were probably written.

A pod calls as its service account, and is called as a Service. An intention that uses the other name has no effect.
"""

from collections.abc import Collection, Iterator, Sequence

import msgspec

from mesh.authz.connections import authorize
from mesh.kubernetes.catalog import KUBERNETES, POD_KEY
from mesh.kubernetes.enrollment.accounts import DEFAULT_ACCOUNT, PodPort, account_identity
from mesh.kubernetes.objects import Pod
from mesh.kubernetes.owners import topmost_owner
from mesh.kubernetes.workload import Workload
from mesh.model.catalog import EXTERNAL_SOURCE, SIDECAR_KIND, Proxy, Service
from mesh.model.intentions.intention import WILDCARD, Intention, namespace_destination
from mesh.model.security.workload_identity import DEFAULT_NAMESPACE, NAMESPACE_KEY, SERVICE_ACCOUNT_KEY
from mesh.names import fold, qualified_name, short_name


class PodGroup(msgspec.Struct, frozen=True, kw_only=True, order=True):
    """The pods of one workload that have the same identity and Services. `services` has those with ports."""

    namespace: str
    kind: str
    name: str
    account: str
    identity: str
    services: tuple[tuple[str, tuple[int, ...]], ...]
    open_ports: tuple[PodPort, ...] = ()  # for callers outside the mesh

    def __str__(self) -> str:
        return f"{self.kind} {self.namespace}/{self.name}"

    @property
    def by_account(self) -> str:
        """The name of the pods' service account. That is their identity, unless they are a gateway's."""
        return account_identity(self.account, self.namespace)

    def account_fix(self, identity: str) -> str:
        """Return the advice that gives the pods this identity."""
        account = short_name(identity, self.namespace)
        create = f"kubectl -n {self.namespace} create serviceaccount {account}"
        return f"run `{create}`, and set `serviceAccountName: {account}` in {self}"


class Gap(msgspec.Struct, frozen=True, kw_only=True):
    """An intention that does not apply to some pods, and the fix. `namespace` is that of the pods."""

    source: str
    destination: str
    text: str
    fix: str
    namespace: str = ""


def pod_group(pod: Pod, workload: Workload) -> PodGroup:
    """Return the group of a pod in the mesh."""
    owner = topmost_owner(pod)
    services = ((one.name, tuple(sorted({port.target_port for port in one.ports}))) for one in workload.services)
    opened = {*workload.open_ports, *workload.api_server_ports, *workload.exclusions.inbound_ports}
    return PodGroup(
        namespace=owner.namespace,
        kind=owner.kind,
        name=owner.name,
        account=workload.service_account,
        identity=workload.services[0].name,
        services=tuple(sorted(one for one in services if one[1])),
        open_ports=tuple(PodPort.of(workload, number) for number in sorted(opened)),
    )


def is_pod_sidecar(one: Service) -> bool:
    """Return whether a catalog entry is the sidecar of a pod in the mesh."""
    is_pod = one.meta.get(EXTERNAL_SOURCE) == KUBERNETES and POD_KEY in one.meta and SERVICE_ACCOUNT_KEY in one.meta
    return is_pod and one.kind == SIDECAR_KIND


def makes_calls(proxy: Proxy) -> bool:
    """Return whether a pod's calls leave through this one of its sidecars, which therefore has its identity."""
    return proxy.mode == "transparent" or bool(proxy.upstreams)


def misnamed_caller(service: str, sidecars: Sequence[Service]) -> str:
    """Return a remark if these sidecars of a service are all of pods that call under other names, or else ""."""
    if not sidecars or not all(is_pod_sidecar(one) and one.proxy and not makes_calls(one.proxy) for one in sidecars):
        return ""
    metadata = [one.meta for one in sidecars]
    names = {account_identity(one[SERVICE_ACCOUNT_KEY], one.get(NAMESPACE_KEY, "")) for one in metadata}
    if fold(service) in names:
        return ""
    return f"no pod of {service} calls under that name; their service account is {min(names)}"


def effect(rule: Intention | None) -> object:
    """Return a value that is equal for intentions that decide alike."""
    return rule and (rule.action, rule.permissions, rule.audit)


def unmatched_sources(groups: Collection[PodGroup], intentions: Sequence[Intention]) -> Iterator[Gap]:
    """Yield the intentions whose source is a Service or a workload whose pods call under another name."""
    identities = {one.identity for one in groups}
    by_alias: dict[str, list[PodGroup]] = {}
    for group in sorted(one for one in groups if one.identity == one.by_account):
        aliases = {qualified_name(group.account, group.namespace), *(name for name, _ in group.services)}
        own = qualified_name(group.name, group.namespace)
        if group.namespace != DEFAULT_NAMESPACE and own not in identities:  # there, it could be a VM's name
            aliases.add(own)
        for alias in aliases - {group.identity}:
            by_alias.setdefault(alias, []).append(group)
    written = {(fold(one.source), fold(one.destination)): one for one in intentions}
    for (source, destination), rule in written.items():
        for group in by_alias.get(source, ()):
            if effect(written.get((group.identity, destination))) == effect(rule):
                continue
            verb = "deny" if rule.action == "deny" else "match"
            text = (
                f"the intention from {source} does not {verb} the calls of {group}, "
                f"which calls as its service account {group.account} ({group.identity})"
            )
            is_default = group.account == DEFAULT_ACCOUNT
            fix = group.account_fix(source) if is_default else f"add the same intention from {group.identity}"
            yield Gap(source=rule.source, destination=rule.destination, text=text, fix=fix, namespace=group.namespace)


def uncovered_ports(
    groups: Collection[PodGroup], intentions: Sequence[Intention], *, default_allow: bool
) -> Iterator[Gap]:
    """Yield the intentions for a service account that do not decide about a port of its pods, because a Service does.

    An allow for a Service that has the account's name is meant for that Service, and is not reported.
    """
    by_destination: dict[str, list[Intention]] = {}
    for rule in intentions:
        by_destination.setdefault(fold(rule.destination), []).append(rule)
    named = {name for one in groups for name, _ in one.services}
    for group in sorted(one for one in groups if one.identity == one.by_account):
        own = dict(group.services).get(group.identity)
        if own is None and group.identity in named:
            continue
        for rule in by_destination.get(group.identity, ()):
            for service, listed in group.services:
                ports = [port for port in listed if port not in (own or ())]  # its intentions apply at the others
                destinations = service, WILDCARD, namespace_destination(group.namespace)
                found = authorize(
                    (other for destination in destinations for other in by_destination.get(destination, ())),
                    source=rule.source,
                    destination=service,
                    default_allow=default_allow or fold(rule.source) == group.identity,
                    namespace=group.namespace,
                )
                by = found.intention
                if (
                    by is not None
                    and fold(by.destination) == service
                    and (rule.action == "allow" or fold(by.source) == fold(rule.source))
                ):
                    continue  # that Service has its own intention for these calls
                is_missed = not found.allowed and own is None if rule.action == "allow" else found.allowed
                if is_missed and ports:
                    text = (
                        f"the intention does not apply to calls to the Service {service}, "
                        f"which lists port {', '.join(map(str, ports))} of {group}"
                    )
                    fix = f"add an intention from {rule.source} to {service}"
                    yield Gap(source=rule.source, destination=rule.destination, text=text, fix=fix)
