"""A listener's `filter_chain_matcher`, which picks a chain by name. A change of it drains no connection.

`filter_chain_match` cannot do this: once a chain names a port, chains for every port no longer get its connections.
"""

from collections.abc import Iterable, Mapping, Sequence
from ipaddress import ip_network
from typing import Final

from mesh.envoy.proto import extension
from mesh.envoy.resources import TYPE_PREFIX, Json


def _input(name: str) -> Json:
    return extension(name, f"matching.common_inputs.network.v3.{name}Input")


ADDRESS: Final = _input("DestinationIP")
SOURCE: Final = _input("SourceIP")
DIRECT_SOURCE: Final = _input("DirectSourceIP")  # differs from SOURCE after a PROXY protocol header
PORT: Final = _input("DestinationPort")
SERVER_NAME: Final = _input("ServerName")
TRANSPORT: Final = _input("TransportProtocol")
APPLICATION_PROTOCOL: Final = _input("ApplicationProtocol")


def chain(name: str) -> Json:
    """Return the outcome that picks a filter chain."""
    value = {"@type": f"{TYPE_PREFIX}google.protobuf.StringValue", "value": name}
    return {"action": {"name": "chain", "typed_config": value}}


def lookup(source: Json, outcomes: Mapping[str, Json], otherwise: Json | None = None) -> Json:
    """Return the outcome that looks up the exact value of an input. Without a result, the enclosing one continues."""
    if not outcomes and otherwise is not None:
        return otherwise
    tree = {"matcher_tree": {"input": source, "exact_match_map": {"map": dict(outcomes)}}}
    return {"matcher": tree if otherwise is None else {**tree, "on_no_match": otherwise}}


def first(cases: Sequence[tuple[Sequence[Json], Json]], otherwise: Json) -> Json:
    """Return the outcome of the first case whose conditions all match."""
    if not cases:
        return otherwise
    matchers = [
        {"predicate": all_of[0] if len(all_of) == 1 else {"and_matcher": {"predicate": list(all_of)}}, "on_match": then}
        for all_of, then in cases
    ]
    return {"matcher": {"matcher_list": {"matchers": matchers}, "on_no_match": otherwise}}


def has(source: Json, **string_matcher: object) -> Json:
    """Return a condition on an input."""
    return {"single_predicate": {"input": source, "value_match": string_matcher}}


def has_server_name(name: str) -> Json:
    """Return the condition that the SNI is `name`, which may be a wildcard."""
    if name == "*":
        return has(TRANSPORT, exact="tls")
    kind = "suffix" if name.startswith("*") else "exact"
    return has(SERVER_NAME, **{kind: name.removeprefix("*")}, ignore_case=True)


def by_server_name(outcomes: Mapping[str, Json], otherwise: Json) -> Json:
    """Return the outcome for a connection's SNI: that of the exact name, the longest wildcard, or `*`."""
    wildcards = sorted((name for name in outcomes if name.startswith("*.")), key=lambda name: (-len(name), name))
    rest = first([([has_server_name(name)], outcomes[name]) for name in wildcards], outcomes.get("*", otherwise))
    return lookup(SERVER_NAME, {name: one for name, one in outcomes.items() if not name.startswith("*")}, rest)


def cidr_ranges(networks: Iterable[str]) -> list[Json]:
    """Return a `CidrRange` for each address or network."""
    parsed = (ip_network(one, strict=False) for one in networks)
    return [{"address_prefix": str(one.network_address), "prefix_len": one.prefixlen} for one in parsed]


def has_address(networks: Iterable[str], source: Json = ADDRESS) -> Json:
    """Return the condition that an address, by default the original destination, is in one of these networks."""
    fields = {"cidr_ranges": cidr_ranges(networks), "stat_prefix": "address"}
    matcher = extension("envoy.matching.matchers.ip", "matching.input_matchers.ip.v3.Ip", fields)
    return {"single_predicate": {"input": source, "custom_match": matcher}}
