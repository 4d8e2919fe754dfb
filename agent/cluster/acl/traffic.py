"""ACL filtering of the traffic data that sidecars record about calls between services.

Request paths need protection because they can contain personal data and secrets, such as a password reset code.
"""

import re
from collections.abc import Iterable
from hashlib import sha256

from msgspec.structs import replace

from mesh.acl.authorizer import AclAuthorizer
from mesh.acl.secrets import HIDDEN
from mesh.authz.edges import ObservedListener
from mesh.authz.observed import OVERFLOW_PATH, merge_listeners
from mesh.proxy.telemetry.target_report import TargetReport
from mesh.proxy.workers.outdated import NodeOutdated
from mesh.traffic_metrics.routes import GRPC, OTHER, RouteCounts, RouteKey, sum_routes

READER_REQUESTS_MIN = 10  # a rarer route may be a link with a one-time code
# Words, as in `v1`, `order-items` and `getUser`. A run of 16 letters is more often a key than a word.
_PLAIN = re.compile(r"\**|(?!.*[A-Za-z][a-z]{15})[A-Za-z][a-z]*(?:[-_.][a-z]+|[A-Z][a-z]{2,})*[-_]?\d{0,2}")


def visible_listeners(
    authorizer: AclAuthorizer, listeners: Iterable[ObservedListener], *, node: str = ""
) -> tuple[ObservedListener, ...]:
    """Return the traffic recorded by sidecar listeners, hiding HTTP methods and paths from unauthorized callers.

    To see them, the caller needs `agent:write` on the node, or `service:write` or `intention:write` on the service.
    `node` is the node on which the traffic was recorded, or "" if the data may come from any node.
    """
    authorizer = authorizer.unrecorded
    may_tap = authorizer.allows("agent", "write", node) if node else authorizer.allows_all("agent", "write")
    return tuple(
        one if may_tap or not one.http or _may_control(authorizer, one.service) else _without_paths(one)
        for one in listeners
    )


def _may_control(authorizer: AclAuthorizer, service: str) -> bool:
    return authorizer.allows("service", "write", service) or authorizer.allows("intention", "write", service)


def may_see_routes(authorizer: AclAuthorizer, service: str) -> bool:
    """Return whether the caller sees a service's paths, or reads the whole cluster, unlike a host or a service."""
    return _sees_paths(authorizer, service) or (
        authorizer.allows_all("agent", "read") and authorizer.allows("operator", "read")
    )


def visible_routes(authorizer: AclAuthorizer, service: str, rows: tuple[RouteCounts, ...]) -> tuple[RouteCounts, ...]:
    """Return a service's routes, with those that the caller may not see as one row. A reader sees the frequent ones."""
    if _sees_paths(authorizer, service):
        return rows
    is_reader = may_see_routes(authorizer, service)
    return sum_routes(rows, {row.key: _for_readers(row) if is_reader else OTHER for row in rows})


def _for_readers(row: RouteCounts) -> RouteKey:
    """Hide a rare route, and each segment that is not made of words, such as a webhook's key or an email address."""
    method, path = row.key
    if row.counts.requests < READER_REQUESTS_MIN:
        return OTHER
    return method, "/".join(one if method == GRPC or _PLAIN.fullmatch(one) else "*" for one in path.split("/"))


def _sees_paths(authorizer: AclAuthorizer, service: str) -> bool:
    return authorizer.unrecorded.allows_all("agent", "write") or _may_control(authorizer.unrecorded, service)


def _without_paths(listener: ObservedListener) -> ObservedListener:
    """Return the listener's traffic with one total per calling service, and without HTTP methods and paths.

    The caller then cannot discover the paths by testing intentions against this traffic in a dry run.
    """
    edges = tuple(replace(edge, method="*", path=OVERFLOW_PATH, samples=()) for edge in listener.edges)
    return merge_listeners([replace(listener, edges=edges)])[0]


def visible_nodes(authorizer: AclAuthorizer, nodes: Iterable[str]) -> tuple[str, ...]:
    """Return the sorted node names, with a placeholder for each node on which the caller lacks `node:read`.

    Such nodes are not dropped, because their number shows whether all agents contributed to a traffic report.
    """
    return tuple(sorted(node if authorizer.allows("node", "read", node) else HIDDEN for node in nodes))


def visible_outdated(authorizer: AclAuthorizer, nodes: Iterable[NodeOutdated]) -> tuple[NodeOutdated, ...]:
    """Return the counts of outdated connections, without the names that the caller may not read."""

    def service(name: str) -> str:
        return name if not name or authorizer.allows("service", "read", name) else HIDDEN

    sees_endpoints = authorizer.allows_all("node", "read")
    return tuple(
        NodeOutdated(
            visible_nodes(authorizer, (node.node,))[0],
            tuple(
                replace(
                    one,
                    service=service(one.service),
                    destination=service(one.destination),
                    endpoint=one.endpoint if sees_endpoints and authorizer.allows_all("service", "read") else "",
                )
                for one in node.connections
            ),
            tuple(sorted(set(map(service, node.envoys)))),
        )
        for node in nodes
    )


def visible_reports(authorizer: AclAuthorizer, reports: Iterable[TargetReport]) -> tuple[TargetReport, ...]:
    """Return traffic reports without the names of services, hosts and endpoints that the caller may not read.

    The request counts are unchanged, because canary analysis needs them.
    """
    sees_endpoints = authorizer.allows_all("node", "read")  # an endpoint does not name its node
    visible = []
    for report in reports:
        sees_caller = authorizer.allows("service", "read", report.caller)
        sees_worker = sees_caller and authorizer.allows("node", "read", report.worker.partition(" ")[0])
        visible.append(
            replace(
                report,
                worker=report.worker if sees_worker else sha256(report.worker.encode()).hexdigest()[:16],
                caller=report.caller if sees_caller else HIDDEN,
                passed_over=report.passed_over if sees_endpoints else (),
            )
        )
    return tuple(visible)
