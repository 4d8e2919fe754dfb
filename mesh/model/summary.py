"""Service summaries for listings. Each summary covers all instances of one service and their sidecars."""

from collections.abc import Iterable, Sequence

import msgspec

from mesh.health.ranks import is_silent
from mesh.model.catalog import EXTERNAL_SOURCE, SIDECAR_KIND
from mesh.model.check import Check, CheckCause, CheckStatus, NodeHealth, ServiceHealth, worst_status
from mesh.model.kubernetes_services import instance_version
from mesh.model.slices import Sliced, batches, run_to_end
from mesh.names import fold

OUTPUT_LENGTH_MAX = 200  # characters of check output in a summary
VERSIONS_MAX = 8  # in a summary
OTHER_FAILING_MAX = 2  # in a summary

_SEVERITY: dict[CheckStatus, int] = {"passing": 0, "warning": 1, "critical": 2}


class StatusCounts(msgspec.Struct, frozen=True):
    """The number of checks, instances or nodes that are passing, warning and critical."""

    passing: int = 0
    warning: int = 0
    critical: int = 0

    @property
    def total(self) -> int:
        """The sum of the three counts."""
        return self.passing + self.warning + self.critical

    @property
    def worst(self) -> CheckStatus:
        """The worst status with a count above 0, or `passing` if all counts are 0."""
        return "critical" if self.critical else "warning" if self.warning else "passing"


class FailingCheck(msgspec.Struct, frozen=True):
    """The check that explains why a service is unhealthy: the first one with the worst status.

    `output` is the first line of the check's output.
    """

    name: str
    node: str
    output: str
    cause: CheckCause = ""


class ServiceSummary(msgspec.Struct, frozen=True):
    """The aggregated state of one service's instances and their sidecars."""

    name: str
    kind: str = ""
    datacenter: str = ""
    nodes: tuple[str, ...] = ()  # one per instance; empty if only sidecars are registered
    tags: tuple[str, ...] = ()
    sources: tuple[str, ...] = ()
    checks: StatusCounts = StatusCounts()  # a node check counts once, even if it affects many instances
    instances: StatusCounts = StatusCounts()  # each counted by the worst of its own and its sidecar's checks
    failing: FailingCheck | None = None
    proxy_modes: tuple[str, ...] = ()  # the modes of its sidecars; empty if it has none
    connect_native: bool = False
    versions: tuple[tuple[str, StatusCounts], ...] = ()  # the instances that have a version label, by its value
    other_failing: tuple[FailingCheck, ...] = ()  # why other instances have the worst status, if not for `failing`
    last_resorts: tuple[
        str, ...
    ] = ()  # the nodes with a silent agent that get the calls, as all instances are critical

    @property
    def is_transparent(self) -> bool:
        """True if all of the service's sidecars are in transparent mode."""
        return self.proxy_modes == ("transparent",)

    @property
    def calls_undeclared(self) -> bool:
        """True if an instance can call services that are not among its explicit upstreams."""
        return self.connect_native or "transparent" in self.proxy_modes

    @property
    def is_meshed(self) -> bool:
        """True if the service has a sidecar or is Connect-native."""
        return self.connect_native or bool(self.proxy_modes)


class CatalogSummary(msgspec.Struct, frozen=True):
    """A summary of the catalog: the number of nodes in each health status, and a summary of each service.

    A node's status is the worst status of its node checks. The services are sorted by name.
    """

    nodes: StatusCounts = StatusCounts()
    services: tuple[ServiceSummary, ...] = ()


def catalog_summary(nodes: Sequence[NodeHealth]) -> CatalogSummary:
    """Summarize the given nodes and their services."""
    return run_to_end(catalog_summary_in_steps(nodes))


def catalog_summary_in_steps(nodes: Sequence[NodeHealth]) -> Sliced[CatalogSummary]:
    """Compute `catalog_summary` in steps."""
    statuses: list[CheckStatus] = []
    for batch in batches(nodes):
        statuses += (worst_status([check for check in node.checks if not check.service_id]) for node in batch)
        yield
    services = yield from summaries_in_steps((yield from instances_in_steps(nodes)))
    return CatalogSummary(status_counts(statuses), tuple(services.values()))


def instances_in_steps(nodes: Sequence[NodeHealth]) -> Sliced[list[ServiceHealth]]:
    """Return the service instances of all nodes, in steps."""
    rows: list[ServiceHealth] = []
    for node in nodes:
        rows += node.instances()
        yield
    return rows


def summarize_service(
    name: str, instances: Sequence[ServiceHealth], sidecars: Sequence[ServiceHealth]
) -> ServiceSummary:
    """Return the summary of one service. The health checks of its sidecars count as checks of the service."""
    checks: dict[tuple[str, str], Check] = {}
    for row in (*instances, *sidecars):
        for check in row.checks:
            checks[fold(check.node), fold(check.check_id)] = check
    states = list(_states(instances, sidecars))
    latest = instances[-1] if instances else None
    failing, is_down = _failing_check(checks.values()), set(states) == {"critical"}
    return ServiceSummary(
        name,
        kind=latest.service.kind if latest else "",
        datacenter=latest.node.datacenter if latest else "",
        nodes=tuple(sorted([row.node.node for row in instances])),
        tags=tuple(sorted({tag for row in instances for tag in row.service.tags})),
        sources=tuple(sorted({row.service.meta.get(EXTERNAL_SOURCE, "") for row in instances} - {""})),
        checks=status_counts(check.status for check in checks.values()),
        instances=status_counts(states),
        failing=failing,
        proxy_modes=tuple(sorted({row.service.proxy.mode for row in sidecars if row.service.proxy is not None})),
        connect_native=any(row.service.connect_native for row in instances),
        versions=_versions(instances, states),
        other_failing=_other_failing(instances, sidecars, states, failing) if failing else (),
        last_resorts=_last_resorts(instances, sidecars) if is_down else (),
    )


def summaries(rows: Iterable[ServiceHealth]) -> dict[str, ServiceSummary]:
    """Summarize instances by service name. A service that has only sidecars is included, with no instances."""
    return run_to_end(summaries_in_steps(list(rows)))


def summaries_in_steps(rows: Sequence[ServiceHealth]) -> Sliced[dict[str, ServiceSummary]]:
    """Compute `summaries` with one step for each service."""
    instances: dict[str, list[ServiceHealth]] = {}
    sidecars: dict[str, list[ServiceHealth]] = {}
    for batch in batches(rows):
        for row in batch:
            instances.setdefault(row.service.service, []).append(row)
            if row.service.kind == SIDECAR_KIND and row.service.proxy is not None:
                sidecars.setdefault(row.service.proxy.destination_service_name, []).append(row)
        yield
    found = {}
    for name in sorted(instances.keys() | sidecars.keys()):
        found[name] = summarize_service(name, instances.get(name, []), sidecars.get(name, []))
        yield
    return found


def status_counts(statuses: Iterable[CheckStatus]) -> StatusCounts:
    """Count how often each status occurs."""
    found: dict[CheckStatus, int] = {"passing": 0, "warning": 0, "critical": 0}
    for status in statuses:
        found[status] += 1
    return StatusCounts(**found)


def _states(instances: Sequence[ServiceHealth], sidecars: Sequence[ServiceHealth]) -> Iterable[CheckStatus]:
    before: dict[tuple[str, str], CheckStatus] = {}
    for row in sidecars:
        proxy = row.service.proxy
        if proxy is not None and proxy.destination_service_id:
            before[row.node.node, fold(proxy.destination_service_id)] = row.status
    for row in instances:
        own = row.status
        yield max(own, before.get((row.node.node, fold(row.service.service_id)), own), key=_SEVERITY.__getitem__)


def _versions(
    instances: Sequence[ServiceHealth], states: Sequence[CheckStatus]
) -> tuple[tuple[str, StatusCounts], ...]:
    found: dict[str, list[CheckStatus]] = {}
    for row, status in zip(instances, states, strict=True):
        if version := instance_version(row.service.meta, row.service.tags):
            found.setdefault(version, []).append(status)
    return tuple((version, status_counts(found[version])) for version in sorted(found)[:VERSIONS_MAX])


def _other_failing(
    instances: Sequence[ServiceHealth],
    sidecars: Sequence[ServiceHealth],
    states: Sequence[CheckStatus],
    first: FailingCheck,
) -> tuple[FailingCheck, ...]:
    """Return one check of each instance with the worst status, without repeating the name of a check."""
    of_sidecar = {
        (row.node.node, fold(row.service.proxy.destination_service_id)): row.checks
        for row in sidecars
        if row.service.proxy is not None
    }
    worst, found = status_counts(states).worst, {first.name: first}
    for row, status in sorted(zip(instances, states, strict=True), key=lambda pair: fold(pair[0].node.node)):
        checks = (*row.checks, *of_sidecar.get((row.node.node, fold(row.service.service_id)), ()))
        if status == worst and (failing := _failing_check(checks)):
            found.setdefault(failing.name, failing)
    return tuple(found.values())[1 : 1 + OTHER_FAILING_MAX]


def _last_resorts(instances: Sequence[ServiceHealth], sidecars: Sequence[ServiceHealth]) -> tuple[str, ...]:
    endpoints = [*sidecars, *(row for row in instances if row.service.connect_native)]
    if any(row.status != "critical" for row in endpoints):
        return ()
    return tuple(sorted({row.node.node for row in endpoints if is_silent(row)}))


def _failing_check(checks: Iterable[Check]) -> FailingCheck | None:
    rows = [check for check in checks if check.status != "passing"]
    if not rows:
        return None
    worst = worst_status(rows)
    first = min((row for row in rows if row.status == worst), key=lambda row: (fold(row.node), fold(row.check_id)))
    output = first.output.strip().partition("\n")[0][:OUTPUT_LENGTH_MAX]
    return FailingCheck(first.name or first.check_id, first.node, output, first.cause or "")
