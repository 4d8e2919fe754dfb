"""The precedence of ServiceEntries over the addresses that a service's owner claims.

A tagged address or a `Destination` needs only service:write, so it must not take the calls to a host that an operator
has listed. Proxies decide about the conflicts that only DNS or a connection's first bytes reveal.
"""

from collections.abc import Iterable, Iterator, Sequence

from msgspec.structs import replace

from mesh.gateways.hostnames import covers
from mesh.proxy.external_match import PortHosts, is_ip_address
from mesh.proxy.sidecar_config import ExternalMatch, OutboundListener


def without_listed_claims(
    listeners: Iterable[OutboundListener], entries: Iterable[OutboundListener], warnings: list[str]
) -> Iterator[OutboundListener]:
    """Yield the listeners of services without the claims that the listeners of ServiceEntries overrule.

    A listener for all ports keeps its addresses, because it still serves the other ports.
    """
    by_port: dict[int, list[ExternalMatch]] = {}
    for one in entries:
        by_port.setdefault(one.bind_port, []).extend(filter(None, (one.external,)))
    for listener in listeners:
        ports = by_port.keys() & {listener.bind_port} if listener.bind_port else by_port.keys()
        lost = set[str]()
        for address, port in ((address, port) for address in listener.claimed for port in sorted(ports)):
            if host := _listing_host(by_port[port], address):
                lost.add(address)
                text = f"{address} port {port} does not lead to service {listener.service}, which claims it, because "
                text += f"the ServiceEntry for {host} lists it; remove it from one of them"
                warnings += () if text in warnings else (text,)
        if not (lost and listener.bind_port):
            yield listener
        elif listener.bind_address not in lost:
            aliases = tuple(one for one in listener.aliases if one not in lost)
            yield replace(listener, aliases=aliases, claimed=tuple(one for one in listener.claimed if one not in lost))


def _listing_host(matches: Sequence[ExternalMatch], address: str) -> str:
    """Return the host that has an IP address or a name, or ""."""
    if not is_ip_address(address):
        return next((one.host for one in matches if covers(one.host, address)), "")
    found = PortHosts((one, one) for one in matches).at(address, lambda _name, _address: False)
    return matches[found[0]].host if found else ""
