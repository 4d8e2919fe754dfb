"""The rules of Istio's admission webhook that a schema cannot express.

They apply only to a resource that is being written. A stored resource that breaks one keeps its effect.
"""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from math import isqrt
from typing import Any, Final

from msgspec.structs import replace

from mesh.diagnosis.causes import no_effect
from mesh.filters.login.users import with_open_logins
from mesh.proxy.routing.external_match import is_ip_address
from mesh.rules.resources.document import MESH_CONFIG, Document
from mesh.rules.resources.istio.identity_labels import ignored_override
from mesh.rules.resources.istio.target_refs import with_target_list
from mesh.rules.resources.istio.telemetry import with_standard_filters
from mesh.rules.resources.names import ROOT_NAMESPACE
from mesh.rules.resources.schema import Keys, Remark

_Spec = Mapping[str, Any]  # already validated against its schema

_LABEL: Final = re.compile(r"[a-zA-Z0-9](?:[-a-zA-Z0-9]{0,61}[a-zA-Z0-9])?")
_NAMESPACE: Final = re.compile(r"[\w-]+")
_EGRESS_HOST: Final = re.compile(r"(?:(?:~|~?(?:[.*]|[\w-]+))/)?(?:\*|(?:\*\.)?[\w-]+(?:\.[\w-]+)*\.?)")
_SELECTORS: Final = (("selector", "matchLabels"), ("workloadSelector", "labels"))
_SELECTORS_BY_KIND: Final = {"Telemetry": _SELECTORS[0], "Sidecar": _SELECTORS[1]}


def admission_faults(document: Document) -> Iterator[Remark]:
    """Yield the reasons why Istio would reject the resource. Their keys are relative to `spec`."""
    check = _CHECKS.get(document.kind)
    if check is not None:
        yield from _check_selector(document.spec)
        yield from _export_to(document)
        yield from check(document.spec)


def has_mesh_wide_selector(document: Document) -> bool:
    """Return whether a Sidecar or Telemetry in the root namespace selects workloads of every namespace."""
    if document.namespace != ROOT_NAMESPACE or document.kind not in _SELECTORS_BY_KIND:
        return False
    field, member = _SELECTORS_BY_KIND[document.kind]
    labels = dict(document.table.table(field).text_map(member))
    return bool(labels) and "namespace" not in labels


def stored_form(document: Document) -> Document:
    """Return the resource as it is stored.

    In Istio, the selector of a Sidecar or Telemetry in the root namespace reaches only that namespace. A stored
    selector there reaches every namespace, so the namespace is stored as one more label.

    Servers deny a resource with `by_operator` to any caller without mesh:write.
    """
    document = replace(
        document, spec=with_standard_filters(document.table), by_operator=bool(ignored_override(document))
    )
    if document.kind == MESH_CONFIG:
        return replace(document, spec=with_open_logins(document.table))
    if not has_mesh_wide_selector(document):
        return replace(document, spec=with_target_list(document.spec))
    field, member = _SELECTORS_BY_KIND[document.kind]
    labels = {**dict(document.table.table(field).text_map(member)), "namespace": ROOT_NAMESPACE}
    note = (
        f"spec.{field}: as in Istio, it selects only services in {ROOT_NAMESPACE}; "
        "to select others, move the resource to their namespace"
    )
    return replace(document, spec={**document.spec, field: {member: labels}}, notes=(*document.notes, note))


def _check_selector(spec: _Spec) -> Iterator[Remark]:
    for field, member in _SELECTORS:
        for name, value in spec.get(field, {}).get(member, {}).items():
            if not name or "*" in f"{name}{value}":
                yield Remark((field, member, name), "a selector needs an exact name and value; wildcards never match")


def _export_to(document: Document) -> Iterator[Remark]:
    """Reject entries that name no namespace, which would hide the resource from its intended callers."""
    given = document.table.texts("exportTo")
    for number, one in enumerate(given):
        if one in ("*", "~"):
            if len(set(given)) > 1:
                yield Remark(("exportTo", number), f"`{one}` cannot be combined with other entries")
        elif one != "." and _NAMESPACE.fullmatch(one) is None:
            yield Remark(("exportTo", number), f"{one!r} is not a namespace; use a namespace's name, `.` or `*`")


def _check_duplicates(items: Sequence[_Spec], at: Keys, field: str) -> Iterator[Remark]:
    seen = set()
    for number, item in enumerate(items):
        if field in item and item[field] in seen:
            yield Remark((*at, number, field), f"{item[field]} is defined twice; remove one of the definitions")
        seen.add(item.get(field))


def _destination_rule(spec: _Spec) -> Iterator[Remark]:
    subsets = spec.get("subsets", ())
    yield from _check_duplicates(subsets, ("subsets",), "name")
    yield from _traffic_policy(spec.get("trafficPolicy", {}), ("trafficPolicy",))
    for number, subset in enumerate(subsets):
        if not subset.get("name"):
            yield Remark(("subsets", number, "name"), "a subset needs a name")
        yield from _traffic_policy(subset.get("trafficPolicy", {}), ("subsets", number, "trafficPolicy"))


def _traffic_policy(policy: _Spec, at: Keys) -> Iterator[Remark]:
    outlier = policy.get("outlierDetection", {})
    if outlier.get("consecutiveLocalOriginFailures") and not outlier.get("splitExternalLocalOriginErrors"):
        keys = (*at, "outlierDetection", "consecutiveLocalOriginFailures")
        yield Remark(keys, no_effect("it has no effect unless splitExternalLocalOriginErrors is true; set that too"))
    by_hash, hash_at = policy.get("loadBalancer", {}).get("consistentHash", {}), (*at, "loadBalancer", "consistentHash")
    if len(tables := [name for name in ("minimumRingSize", "ringHash", "maglev") if by_hash.get(name, 0) != 0]) > 1:
        yield Remark(hash_at, f"{' and '.join(tables)} are mutually exclusive")
    size = int(by_hash.get("maglev", {}).get("tableSize", 2))
    if any(size % divisor == 0 for divisor in range(2, isqrt(size) + 1)):
        yield Remark((*hash_at, "maglev", "tableSize"), f"{size} is not a prime number; use one such as 65537")
    if by_hash.get("httpCookie", {}).get("name") == "":
        yield Remark((*hash_at, "httpCookie", "name"), "the cookie needs a name")
    for number, one in enumerate(policy.get("portLevelSettings", ())):
        yield from _traffic_policy(one, (*at, "portLevelSettings", number))


def _service_entry(spec: _Spec) -> Iterator[Remark]:
    if not spec.get("hosts"):
        yield Remark(("hosts",), "the list is empty; add at least one item")
    for number, host in enumerate(spec.get("hosts", ())):
        if host == "*" or not host or "*" in host[1:] or "/" in host:
            yield Remark(("hosts", number), f"{host!r} is not a host name such as api.example.com or *.example.com")
        elif spec.get("resolution") == "DYNAMIC_DNS" and not host.startswith("*."):
            yield Remark(("hosts", number), "DYNAMIC_DNS is for wildcards; use `resolution: DNS` for this host")
    ports, endpoints, resolution = spec.get("ports", ()), spec.get("endpoints", ()), spec.get("resolution")
    yield from _check_duplicates(ports, ("ports",), "name")
    yield from _check_duplicates(ports, ("ports",), "number")
    if endpoints and resolution in ("NONE", "DYNAMIC_DNS"):
        text = f"{resolution} cannot have endpoints; use STATIC for IP addresses, or DNS for host names"
        yield Remark(("resolution",), text)
    for number, address in enumerate(spec.get("addresses", ())):
        if "/" in address and resolution not in (None, "NONE", "STATIC"):
            yield Remark(("addresses", number), "a network requires the resolution NONE or STATIC")
    if len(endpoints) > 1 and resolution == "DNS_ROUND_ROBIN":
        yield Remark(("resolution",), "DNS_ROUND_ROBIN cannot have several endpoints; use DNS")
    if spec.get("workloadSelector", {}).get("labels") == {}:
        yield Remark(("workloadSelector", "labels"), "the selector is empty; add the labels of the WorkloadEntries")
    names = {port.get("name") for port in ports}
    for number, endpoint in enumerate(endpoints):
        if resolution == "STATIC" and not is_ip_address(endpoint["address"]):
            yield Remark(
                ("endpoints", number, "address"), "STATIC needs an IP address; use `resolution: DNS` for a name"
            )
        for name in sorted(endpoint.get("ports", {}).keys() - names):
            yield Remark(("endpoints", number, "ports", name), "no port in spec.ports has this name")


def _workload_entry(spec: _Spec, at: Keys = ()) -> Iterator[Remark]:
    for name in spec.get("ports", {}):
        if _LABEL.fullmatch(name) is None:
            yield Remark((*at, "ports", name), "this is not a valid port name: use letters, digits and `-`")


def _peer_authentication(spec: _Spec) -> Iterator[Remark]:
    if spec.get("portLevelMtls") == {}:
        yield Remark(("portLevelMtls",), "it has no ports; add one, or remove this field")
    for port in spec.get("portLevelMtls", {}):
        if re.fullmatch(r"[1-9][0-9]{0,4}", port) is None or int(port) > 65535:
            yield Remark(("portLevelMtls", port), f"{port} is not a port number from 1 to 65535")


def _request_authentication(spec: _Spec) -> Iterator[Remark]:
    for number, rule in enumerate(spec.get("jwtRules", ())):
        for field in ("audiences", "spaceDelimitedClaims"):
            if "" in rule.get(field, ()):
                yield Remark(("jwtRules", number, field, rule[field].index("")), "the string is empty; remove it")
        for position, output in enumerate(rule.get("outputClaimToHeaders", ())):
            if not all(output.values()):
                yield Remark(
                    ("jwtRules", number, "outputClaimToHeaders", position), "header and claim must not be empty"
                )


def _authorization_policy(spec: _Spec) -> Iterator[Remark]:
    for number, rule in enumerate(spec.get("rules", ())):
        for position, one in enumerate(rule.get("from", ())):
            given = {name.removeprefix("not").lower() for name, values in one["source"].items() if values}
            if "serviceaccounts" in given and "namespaces" in given:
                text = "serviceAccounts and namespaces exclude each other; write the accounts as NAMESPACE/ACCOUNT"
                yield Remark(("rules", number, "from", position, "source"), text)


def _check_sidecar(spec: _Spec) -> Iterator[Remark]:
    for number, listener in enumerate(spec.get("egress", ())):
        if not listener["hosts"]:
            yield Remark(("egress", number, "hosts"), "the list is empty; to hide every host, write `~/*`")
        for position, text in enumerate(listener["hosts"]):
            if _EGRESS_HOST.fullmatch(text) is None:
                examples = "./*, shop/api.shop.svc.cluster.local or */*.example.com"
                yield Remark(
                    ("egress", number, "hosts", position), f"{text!r} is not namespace/host, such as {examples}"
                )


def _check_telemetry(spec: _Spec) -> Iterator[Remark]:
    for field in ("accessLogging", "tracing"):
        for number, entry in enumerate(spec.get(field, ())):
            if not all(provider.get("name") for provider in entry.get("providers", ())):
                yield Remark((field, number, "providers"), "each provider needs a name")


_CHECKS: Final[Mapping[str, Callable[[_Spec], Iterator[Remark]]]] = {
    "AuthorizationPolicy": _authorization_policy,
    "DestinationRule": _destination_rule,
    "PeerAuthentication": _peer_authentication,
    "RequestAuthentication": _request_authentication,
    "ServiceEntry": _service_entry,
    "Sidecar": _check_sidecar,
    "Telemetry": _check_telemetry,
    "VirtualService": lambda _spec: iter(()),  # its rules are checked in `virtual_service_caveats`
    "WorkloadEntry": _workload_entry,
    "WorkloadGroup": lambda spec: _workload_entry(spec["template"], ("template",)),
}
