"""/v1/mesh/egress: the external hosts that services connect to through transparent proxies. Not in Consul."""

from typing import Annotated, TypedDict

from agent.api.common.endpoints import Endpoints, route
from agent.api.common.json_forms import rfc3339
from agent.api.observability.traffic import DAYS, days_of
from agent.api.observability.traffic_metrics import Gather
from agent.cluster.acl.traffic import visible_nodes
from agent.common.http.messages import ApiRequest, ApiResponse, json_response
from agent.common.http.permission import by_handler
from agent.common.rpc.calls import ListPairsCall
from agent.diagnosis.stored_pairs import ReadPairs
from mesh.names import fold
from mesh.traffic_metrics.egress import GAPS, EgressProtocol, Outcome, with_stored
from mesh.traffic_metrics.report import MetricsRequest, TrafficMetrics


class ExternalCalls(TypedDict):
    """The connections of one service to one external host and port."""

    Service: str
    Namespace: Annotated[str, "The caller's namespace"]
    Host: Annotated[str, "The name in the SNI or the Host header, or else the IP address that was dialed"]
    Port: Annotated[int, "The port that was dialed"]
    Protocol: Annotated[EgressProtocol, "`tls` or `http` if the host has a name, otherwise `tcp`"]
    Outcome: Annotated[
        Outcome,
        "`listed` in a ServiceEntry or in `mesh.egress`, relayed while `unlisted`, `blocked` for lack of an entry, "
        "or `denied` by an intention",
    ]
    Connections: Annotated[int, "The number of connections; 0 if only the servers have stored the host"]
    LastAt: Annotated[str, "The time of the latest connection, or the start of its day"]
    Open: Annotated[int, "The `unlisted` connections that are open now. `/v1/mesh/traffic` has those of listed hosts."]
    BytesSent: Annotated[int, "The bytes that the service sent over `unlisted` connections"]
    BytesReceived: Annotated[int, "The bytes that it received over them"]


class ObservedEgress(TypedDict):
    """The external hosts of all services."""

    Missing: Annotated[list[str], "The agents that did not report in time"]
    NotSeen: Annotated[list[str], "A message for each reason why hosts may be missing"]
    Hosts: Annotated[list[ExternalCalls], "One row for each caller, host, port and outcome"]


class EgressApi(Endpoints):
    """The egress endpoint. `gather` queries every agent."""

    def __init__(self, datacenter: str, gather: Gather, pairs: ReadPairs | None = None) -> None:
        self._pairs = pairs
        self._datacenter = datacenter
        self._gather = gather

    @route(
        "GET /v1/mesh/egress",
        "List the external hosts that services have connected to through transparent proxies",
        by_handler("service", "read", "less"),
        query=("service", "days"),
        parameters={"days": DAYS},
        answer=ObservedEgress,
    )
    async def _list(self, request: ApiRequest) -> ApiResponse:
        request.check_datacenter(self._datacenter)
        service, authorizer = fold(request.params.get("service")), request.authorizer
        gathered = await self._gather(MetricsRequest(egress=True))
        metrics, missing = gathered.signals or TrafficMetrics(), visible_nodes(authorizer, gathered.missing)
        gaps = [f"these agents did not report: {', '.join(missing)}"] if missing else []
        gaps += [text for name, text in GAPS.items() if name in metrics.egress_gaps]
        if not authorizer.allows_all("service", "read") and not service:
            gaps.append("the ACL token may not read all services, so some callers may be hidden")
        wanted = ListPairsCall(days=days_of(request), observers=(service,) if service else (), only_external=True)
        stored, limits = await self._pairs(authorizer, wanted) if self._pairs else ([], [])
        json_form: ObservedEgress = {
            "Missing": list(missing),
            "NotSeen": gaps + limits,
            "Hosts": [
                {
                    "Service": row.key.caller,
                    "Namespace": row.key.namespace,
                    "Host": row.key.host,
                    "Port": row.key.port,
                    "Protocol": row.key.protocol,
                    "Outcome": row.key.outcome,
                    "Connections": row.connections,
                    "LastAt": rfc3339(row.last_at_s),
                    "Open": row.open,
                    "BytesSent": row.bytes_sent,
                    "BytesReceived": row.bytes_received,
                }
                for row in with_stored(metrics.egress or (), stored)
                if service in ("", fold(row.key.caller)) and authorizer.allows("service", "read", row.key.caller)
            ],
        }
        return json_response(json_form)
