"""The live calls that a command is about to cut. It prints them first, and asks at a terminal.

    @yes_flag
    def remove(...):
        confirm_cut("Removing web", calls_of_instances(api, ["web"]), "Remove it?")

Counting never fails a command. It needs no server for this host's calls, and each request has a short deadline.
"""

import sys
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

import click

from agent.cli.common.client import Api, Json
from agent.cli.common.output import printable
from agent.common.http.api_basics import segment
from mesh.errors import format_count, format_list
from mesh.model.config.sites import SITE_PREFIX
from mesh.names import fold

_COUNT_S: Final = 3.0  # for each request
_WINDOW_S: Final = 60
_NAMED_MAX: Final = 10
_NOT_COUNTED: Final = "calls that could not be counted"

yes_flag = click.option("-yes", is_flag=True, help="Do not ask for confirmation on a terminal.")


def confirm_cut(action: str, calls: Sequence[str], question: str) -> None:
    """Print the calls that an action cuts, if any. At a terminal, raise Abort unless the user confirms."""
    print_cut(action, calls)
    if calls:
        confirm(question)


def confirm(question: str) -> None:
    """At a terminal, raise Abort unless the user confirms. `-yes` and `-dry-run` skip the question."""
    flags = click.get_current_context().params
    if sys.stdin.isatty() and not (flags.get("yes") or flags.get("dry_run")):
        click.confirm(question, abort=True, err=True)


def print_cut(action: str, calls: Sequence[str]) -> None:
    """Print the calls that an action cuts, for a command that asks by itself, or must not stop."""
    for line in (f"{action} cuts:", *(f"  {text}" for text in calls)) if calls else ():
        click.echo(printable(line), err=True)


def calls_of_instances(api: Api, service_ids: Collection[str] = (), *, services: Collection[str] = ()) -> list[str]:
    """Describe the calls to and from some of this host's instances or gateways, and the sites that have no other.

    `services` adds all of this host's instances with those names.
    """
    local, config = _read(api, "/v1/agent/services"), _read(api, "/v1/agent/proxy/config")
    if local is None or config is None:
        return [_NOT_COUNTED]
    service_ids = {*service_ids, *(key for key, row in local.items() if row["Service"] in services)}
    proxies = _proxies(local, service_ids)
    lines = [*_connections(_listeners(config, proxies))]
    lines += (f"the calls of the Envoy {row['ProxyId']}" for row in config["Envoys"] if row["ProxyId"] in proxies)
    last = _last_instances(api, set(proxies.values()), service_ids)  # other instances take the new calls of the rest
    names = set(proxies.values()) if last is None else last
    return [*lines, *_recent_calls(api, names), *_sites(api, last or ())]


def calls_at_ports(
    api: Api, service_ids: Collection[str], upstreams: Mapping[str, int], *, drops_port: bool, keeps_port: bool
) -> list[str]:
    """Describe the calls of instances that stay, but lose some upstreams or a port.

    Sidecars do not count inbound calls by port. So with `keeps_port`, those numbers are upper bounds.
    """
    local, config = _read(api, "/v1/agent/services"), _read(api, "/v1/agent/proxy/config")
    if local is None or config is None:
        return [_NOT_COUNTED]
    proxies = _proxies(local, service_ids)
    names, listeners = set(proxies.values()), _listeners(config, proxies)
    lines = [f"the calls of the Envoy {row['ProxyId']}" for row in config["Envoys"] if row["ProxyId"] in proxies]
    if drops_port:
        last = _last_instances(api, names, service_ids)
        inbound = [
            *_connections(row for row in listeners if row["Direction"] == "inbound"),
            *_recent_calls(api, names if last is None or keeps_port else last),
        ]
        lines += [f"some or all of: {line}" for line in inbound] if keeps_port else [*inbound, *_sites(api, last or ())]
    outbound = [*_connections(row for row in listeners if row["Port"] in upstreams.values())]
    if upstreams and names and not outbound:  # short calls leave no connection open
        outbound = calls_in_cluster(api, lambda source, destination: source in names and destination in upstreams)
    return [*lines, *outbound]


def calls_in_cluster(api: Api, is_cut: Callable[[str, str], bool], *, only_open: bool = False) -> list[str]:
    """Describe the calls between the pairs of a source and a destination for which `is_cut` is true."""
    traffic = _read(api, "/v1/mesh/traffic", {"window": _WINDOW_S})
    if traffic is None:
        return [_NOT_COUNTED]
    edges = {f"{edge['Source']} => {edge['Destination']}": edge for edge in traffic["Edges"]}
    edges = {name: edge for name, edge in edges.items() if is_cut(edge["Source"], edge["Destination"])}
    opened = Counter({name: edge["Open"] for name, edge in edges.items()})
    recent = Counter({name: edge["Requests"] - edge["Denied"] for name, edge in edges.items() if not only_open})
    lines = [f"up to {format_count(opened.total(), 'open connection')}: {_listed(opened)}"] if opened.total() else []
    if recent.total():
        lines.append(f"new calls, up to {recent.total()} in the last minute: {_listed(recent)}")
    if traffic["Missing"]:
        lines.append(f"{_NOT_COUNTED} on {format_list(traffic['Missing'], _NAMED_MAX)}")
    return lines


def _read(api: Api, path: str, parameters: dict[str, Any] | None = None) -> Any:  # noqa: ANN401
    with api.timeout(_COUNT_S):
        found: Json = api.aside(path, parameters)
    return found


def _listed(counts: Counter[str]) -> str:
    return format_list((f"{name} ({count})" for name, count in counts.most_common() if count), _NAMED_MAX)


def _proxies(local: dict[str, Any], service_ids: Collection[str]) -> dict[str, str]:
    """Return the service's name by the ID of each proxy of some instances."""
    return {
        proxy_id: proxy.get("DestinationServiceName") or row["Service"]
        for proxy_id, row in local.items()
        if (proxy := row.get("Proxy")) and (proxy.get("DestinationServiceID") or proxy_id) in service_ids
    }


def _listeners(config: dict[str, Any], proxies: Collection[str]) -> list[dict[str, Any]]:
    return [row for worker in config["Workers"] for row in worker["Listeners"] if row["ProxyId"] in proxies]


def _recent_calls(api: Api, names: Collection[str]) -> Iterator[str]:
    for listener in _read(api, "/v1/agent/proxy/edges", {"since": f"{_WINDOW_S}s"}) or ():
        callers = Counter[str]()
        for edge in listener["Edges"] if listener["Service"] in names else ():
            callers[edge["Source"] or "(plaintext)"] += edge["Allowed"]
        if callers.total():
            yield f"calls to {listener['Service']}, {callers.total()} in the last minute: {_listed(callers)}"


def _connections(listeners: Iterable[dict[str, Any]]) -> Iterator[str]:
    inbound, outbound = Counter[str](), Counter[str]()
    for row in listeners:
        if row["Direction"] == "inbound":
            inbound[row["Service"]] += row["BusyConnections"]  # callers keep idle ones in their pools
        elif row["Direction"] == "gateway":
            inbound[row["Service"]] += row["Connections"]
        else:
            outbound[row["Target"] or f"port {row['Port']}"] += row["Connections"]
    for direction, counts in (("inbound", inbound), ("outbound", outbound)):
        if counts.total():
            yield f"{format_count(counts.total(), f'open {direction} connection')} to {_listed(counts)}"


def _sites(api: Api, names: Collection[str]) -> Iterator[str]:
    """Yield the sites of these services and gateways."""
    from agent.common.definitions.resources import parsed_objects  # slow to import

    rows = _read(api, "/v1/resources", {"namespace": "default"}) if names else None
    for row in rows or ():
        if row["Kind"] in ("HTTPRoute", "ListenerSet") and row["Name"].startswith(SITE_PREFIX):
            spec: Any = next(parsed_objects(row["Source"]))[2].get("spec") or {}
            refs = (ref for rule in spec.get("rules") or () for ref in rule.get("backendRefs") or ())
            if any(ref.get("name") in names for ref in (*refs, spec.get("parentRef", {}))):
                yield f"the site https://{row['Name'].removeprefix(SITE_PREFIX)}"


def _last_instances(api: Api, names: set[str], service_ids: Collection[str]) -> set[str] | None:
    """Return the services that have no instance but these, or None once a server does not respond."""
    node = fold((_read(api, "/v1/agent/self") or {}).get("Config", {}).get("NodeName", ""))
    last = set()
    for name in names:
        if (rows := _read(api, f"/v1/catalog/service/{segment(name)}")) is None:
            return None
        if all(fold(row["Node"]) == node and row["ServiceID"] in service_ids for row in rows):
            last.add(name)
    return last
