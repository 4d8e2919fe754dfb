"""Alias checks, which mirror the health of a local or remote service or node."""

import random
from collections.abc import Callable, Iterable, Iterator
from functools import partial

import trio
from msgspec.structs import replace

from agent.cluster.state.backend import Backend
from agent.cluster.state.follow import follow
from agent.host.services.local_state import LocalState
from agent.system.checks.result import CheckResult
from mesh.health import alias_result
from mesh.model.catalog import NodeServices
from mesh.model.check import Check, CheckDefinition
from mesh.model.host_workloads import ASIDE_SUFFIX, health_check_id, probe_check_id
from mesh.model.last_resort import PORT_CLOSED, STARTING, STOPPING, last_resort_mark
from mesh.model.query import GetNodeServices, IndexedResult, ListNodeChecks
from mesh.names import fold


def local_aliases(
    definitions: Iterable[CheckDefinition], state: LocalState
) -> Iterator[tuple[CheckDefinition, CheckResult]]:
    """Yield the definition and current result of each alias check whose target is on this node.

    An alias may mirror other aliases, even in a cycle. An alias is skipped if one of the checks that it mirrors has not
    run since the agent restarted.
    """
    rows: dict[str, Check] = {}
    of_node = state.checks_of("")
    bearing: dict[str, list[str]] = {}  # alias ID -> IDs of the checks that it mirrors
    given = sorted(definitions, key=lambda one: one.check_id)
    for definition in given:
        of_target = state.checks_of(definition.alias_service) if definition.alias_service else ()
        of_target += state.application_checks(definition.alias_service)
        found = {fold(check.check_id): check for check in (*of_node, *of_target)}
        bearing[definition.check_id] = list(found)
        own_row = state.check(definition.check_id)
        assert own_row is not None, "a local alias is always registered"
        rows |= found | {fold(definition.check_id): own_row}
    aliases: dict[str, tuple[CheckDefinition, list[str]]] = {}
    for definition in given:
        own = fold(definition.check_id)
        others = [key for key in bearing[definition.check_id] if key != own]
        if all(map(state.is_proven, others)):  # otherwise a target has not run since the restart
            aliases[own] = definition, others
            rows[own] = replace(rows[own], status="passing", output="")
    # Fixed-point iteration. It terminates because statuses start as passing and can only get worse.
    is_final = False
    while not is_final:
        is_final = True
        for key, (definition, others) in aliases.items():
            exists = not definition.alias_service or state.service(definition.alias_service) is not None
            shown = [
                rows[other] if _may_show(state, key, rows[other]) else _redact_check(rows[other]) for other in others
            ]
            # Callers read these causes from the output.
            shown.sort(key=lambda check: (check.type != "maintenance", last_resort_mark(check) != STOPPING))
            result = alias_result(shown, target=_target(definition), target_exists=exists)
            before = rows[key]
            if result.status != before.status or not before.output:
                is_final = is_final and result.status == before.status
                rows[key] = replace(before, status=result.status, output=result.output)
    for key, (definition, others) in aliases.items():
        critical = [rows[other] for other in others if rows[other].status == "critical"]
        output = rows[key].output.removesuffix(PORT_CLOSED)
        if not _only_rank(definition.alias_service, critical):  # the output quotes only the first
            output = output.removesuffix(STARTING)
        failing = [state.definition(check.check_id) for check in critical]
        is_port_closed = failing and all(check and is_port_check(check, state) for check in failing)
        if is_port_closed and _is_of_sidecar(definition, state):
            output += PORT_CLOSED
        yield definition, CheckResult(rows[key].status, output)


def _only_rank(service_id: str, critical: list[Check]) -> bool:
    """Return whether an instance with these failing checks is still a last resort. A restart excuses its port."""
    marks = {check.check_id: last_resort_mark(check) for check in critical}
    workload_id = service_id.removesuffix(ASIDE_SUFFIX)
    if marks.get(health_check_id(workload_id)) == STOPPING:
        marks.pop(probe_check_id(workload_id), None)
        for check in critical:  # and the checks that its application has registered
            if fold(check.service_id) not in ("", fold(service_id)) and check.type != "maintenance":
                del marks[check.check_id]
    return all(mark in (STARTING, STOPPING) for mark in marks.values())


def is_port_check(definition: CheckDefinition, state: LocalState) -> bool:
    """Return whether a check passes as soon as its service listens, so that a call shows as much as the check."""
    if definition.type == "ttl":
        return definition.check_id == probe_check_id(definition.service_id)
    service = state.service(definition.service_id) if definition.type == "tcp" else None
    if service is None or definition.tcp_use_tls or definition.success_before_passing > 1:
        return False
    host, _, port = definition.tcp.rpartition(":")
    return port == str(service.port) and host.strip("[]") in ("127.0.0.1", "::1", "localhost", service.address)


def _is_of_sidecar(alias: CheckDefinition, state: LocalState) -> bool:
    service = state.service(alias.service_id)
    proxy = None if service is None else service.proxy
    return proxy is not None and fold(proxy.destination_service_id) == fold(alias.alias_service)


def _may_show(state: LocalState, alias_id: str, check: Check) -> bool:
    """Return whether an alias check may include the output of `check` in its own output.

    It may if both belong to the same service, or if the alias was registered with a token that can read all services
    and nodes.
    """
    if state.reads_all(alias_id):
        return True
    own, other = state.tenant_of(alias_id), state.tenants.get(fold(check.service_id))
    return (own.owner if own else "") == (other.owner if other else "")


def _redact_check(check: Check) -> Check:
    return replace(check, name="hidden", output="its output requires read permission on all services and nodes")


class RemoteAlias:
    """An alias check of another node or its service, updated by blocking queries."""

    def __init__(
        self,
        definition: CheckDefinition,
        node_name: str,
        report: Callable[[CheckResult], None],
        *,
        shows_output: bool = True,
    ) -> None:
        """Create the alias check on the local node `node_name`. `report` is called with each result.

        If `shows_output` is false, the results omit the name and output of the failing check on the other node.
        """
        self._shows_output = shows_output
        self._definition = definition
        self._own = fold(node_name), fold(definition.check_id)
        self._report = report
        self._services: IndexedResult[NodeServices | None] | None = None
        self._checks: IndexedResult[tuple[Check, ...]] | None = None

    async def run(self, backend: Backend, rng: random.Random) -> None:
        """Watch the target node's services and checks with blocking queries, and report a result after each update."""
        node = self._definition.alias_node
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(follow, backend, GetNodeServices(node), self._take_services, rng=rng))
            nursery.start_soon(partial(follow, backend, ListNodeChecks(node), self._take_checks, rng=rng))

    def _take_services(self, result: IndexedResult[NodeServices | None]) -> None:
        self._services = result
        self._update()

    def _take_checks(self, result: IndexedResult[tuple[Check, ...]]) -> None:
        self._checks = result
        self._update()

    def _update(self) -> None:
        if self._services is None or self._checks is None:
            return
        found, target = self._services.value, fold(self._definition.alias_service)
        names = {fold(service.service_id) for service in found.services} if found is not None else set()
        exists = found is not None and (not target or target in names)
        others = [
            check if self._shows_output else _redact_check(check)
            for check in self._checks.value
            if fold(check.service_id) in ("", target) and (fold(check.node), fold(check.check_id)) != self._own
        ]
        result = alias_result(others, target=_target(self._definition), target_exists=exists)
        self._report(CheckResult(result.status, result.output))


def _target(definition: CheckDefinition) -> str:
    if not definition.alias_service:
        return f"Node {definition.alias_node}"
    where = f" on node {definition.alias_node}" if definition.alias_node else ""
    return f"Service {definition.alias_service}{where}"
