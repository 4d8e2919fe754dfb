"""A worker's counters since its start, by caller and destination."""

from collections.abc import Iterable, Iterator

from agent.dataplane.downstream.builder import Acceptor
from agent.dataplane.downstream.http_acceptor import HttpAcceptor
from agent.dataplane.downstream.tcp_acceptor import TcpAcceptor
from agent.dataplane.telemetry.metrics import ListenerMetrics, TargetMetrics, counts_of
from mesh.traffic_metrics.counts import Counts, trimmed
from mesh.traffic_metrics.memory import Counted


def count_calls(acceptors: Iterable[Acceptor]) -> Iterator[Counted]:
    """Yield the calls to mesh services and gateways, those from other clusters, and those denied here."""
    for acceptor in acceptors:
        if isinstance(acceptor, TcpAcceptor) and acceptor.router.sni_index is not None:
            continue  # the sidecars at both ends count the calls that a mesh gateway relays
        service, target = acceptor.stats.service_name, acceptor.target
        is_http = isinstance(acceptor, HttpAcceptor)
        authorizer, protocol = acceptor.authorizer, "http" if is_http else "tcp"
        if isinstance(acceptor, HttpAcceptor) and acceptor.edge is not None:
            yield from _gateway_requests(target.metrics.number, service, acceptor.metrics)
        elif authorizer is not None:
            for source, denied in tuple(authorizer.edges.denied.items()):
                ends = (authorizer.caller, authorizer.service) if authorizer.caller else (source, service)
                yield Counted(target.metrics.number, *ends, protocol, Counts(denied=denied))
        for source, metrics in tuple(acceptor.stats.remote_callers.items()):
            yield Counted(metrics.number, source, service, protocol, counts_of(metrics, is_http=is_http))
        for routed in tuple(acceptor.router.targets.values()):
            if destination := routed.config.imported or routed.config.service:
                yield from _outbound_calls(service, destination, routed.metrics, is_http=is_http)


def _gateway_requests(number: int, gateway: str, metrics: ListenerMetrics) -> Iterator[Counted]:
    """Yield all requests to a gateway. Its clients have no sidecar that would count them."""
    if requests := sum(metrics.classes):
        counts = Counts(
            requests=requests,
            failed=metrics.classes[5],  # a client that leaves before the response is no failure of the gateway
            refused=metrics.classes[4],
            denied=metrics.denied,
            latencies=trimmed(metrics.latency.counts),
        )
        yield Counted(number, "", gateway, "http", counts)


def _outbound_calls(source: str, destination: str, metrics: TargetMetrics, *, is_http: bool) -> Iterator[Counted]:
    """Yield the calls that each remote service got, and the rest as those of the target's own service."""
    protocol, rest = "http" if is_http else "tcp", counts_of(metrics, is_http=is_http)
    if not rest.requests:
        return
    for label, part in tuple(metrics.imported.items()):
        counts = counts_of(part, is_http=is_http)
        rest = rest.since(counts)
        yield Counted(part.number, source, label, protocol, counts)
    yield Counted(metrics.number, source, destination, protocol, rest)
