"""Alias checks, which mirror the health of a local or remote service or node."""

import random
from collections.abc import Callable, Iterable, Iterator
from functools import partial

import trio
from msgspec.structs import replace

from agent.cluster.state.backend import Backend
from agent.cluster.state.follow import follow
from agent.host.services.local_state import LocalState
from mesh.health.checks import AliasResult, alias_result
from mesh.health.ranks import EXCUSED_CAUSES, POD_CAUSES, shows_maintenance
from mesh.model.catalog import NodeServices
from mesh.model.check import Check, CheckCause, CheckDefinition
from mesh.model.host_workloads import ASIDE_SUFFIX, health_check_id, probe_check_id
from mesh.model.query import GetNodeServices, IndexedResult, ListNodeChecks
from mesh.names import fold


def local_aliases(
    definitions: Iterable[CheckDefinition], state: LocalState
) -> Iterator[tuple[CheckDefinition, AliasResult]]:
    """Yield the definition and current result of each alias check whose target is on this node.

    An alias may mirror other aliases, even in a cycle. An alias is skipped if one of the checks that it mirrors has not
    run since the agent restarted.
    """
    rows: dict[str, Check] = {}
    bearing: dict[str, list[str]] = {}  # alias ID -> IDs of the checks that it mirrors
    given = sorted(definitions, key=lambda one: one.check_id)
    for definition in given:
        found = {fold(check.check_id): check for check in state.mirrored_by(definition)}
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
            # The output quotes the first, which should be the cause.
            shown.sort(key=lambda check: (check.type != "maintenance", check.cause != "stopping"))
            result = alias_result(shown, target=_target(definition), target_exists=exists)
            before = rows[key]
            if result.status != before.status or not before.output:
                is_final = is_final and result.status == before.status
                rows[key] = replace(before, status=result.status, output=result.output)
    for key, (definition, others) in aliases.items():
        row, critical = rows[key], [rows[other] for other in others if rows[other].status == "critical"]
        is_own = state.is_application_of(definition.service_id, definition.alias_service)
        cause = application_cause(definition.alias_service, critical, state) if is_own else ""
        is_repeatable = _is_repeatable(definition, state)
        yield definition, AliasResult(status=row.status, output=row.output, cause=cause, is_repeatable=is_repeatable)


def is_local(alias: CheckDefinition, state: LocalState) -> bool:
    """Return whether the target of an alias check is on this node."""
    return fold(alias.alias_node) in ("", fold(state.node_name))


def _is_repeatable(alias: CheckDefinition, state: LocalState) -> bool:
    """Return whether all checks that a local alias mirrors are repeatable, also those behind other local aliases."""
    waiting, seen = [alias], {fold(alias.check_id)}
    while waiting:
        current = waiting.pop()
        if current.alias_service and state.service(current.alias_service) is None:
            return False
        for check in state.mirrored_by(current):
            other = state.definition(check.check_id) if check.type == "alias" else None
            if other is None or not is_local(other, state):
                if not check.is_repeatable:
                    return False
            elif fold(check.check_id) not in seen:
                seen.add(fold(check.check_id))
                waiting.append(other)
    return True


def application_cause(service_id: str, critical: list[Check], state: LocalState) -> CheckCause:
    """Return the cause of a sidecar's alias, from the critical checks of its application and its node."""
    causes: dict[str, CheckCause] = {check.check_id: check.cause or "" for check in critical}
    if "maintenance" in causes.values():
        return "maintenance"
    workload_id = service_id.removesuffix(ASIDE_SUFFIX)
    if causes.get(health_check_id(workload_id)) in ("stopping", "unreported"):  # a restart excuses the port
        causes.pop(probe_check_id(workload_id), None)
        for check in critical:  # and the checks that its application has registered
            if fold(check.service_id) not in ("", fold(service_id)):
                del causes[check.check_id]
    found = set(causes.values())
    if found == {""}:
        failing = (state.definition(check.check_id) for check in critical)
        return "port_closed" if all(check and is_port_check(check, state) for check in failing) else ""
    if len(found) == 1:
        return found.pop()
    if "stopping" in found and found <= EXCUSED_CAUSES:
        return "stopping"
    return "" if found.isdisjoint(POD_CAUSES) else "not_ready"


def is_port_check(definition: CheckDefinition, state: LocalState) -> bool:
    """Return whether a check passes as soon as its service listens, so that a call shows as much as the check."""
    if definition.type == "ttl":
        row = state.check(definition.check_id)  # only Mesh's own TTL checks are repeatable
        return definition.check_id == probe_check_id(definition.service_id) and row is not None and row.is_repeatable
    service = state.service(definition.service_id) if definition.type == "tcp" else None
    if service is None or definition.tcp_use_tls or definition.success_before_passing > 1:
        return False
    host, _, port = definition.tcp.rpartition(":")
    return port == str(service.port) and host.strip("[]") in ("127.0.0.1", "::1", "localhost", service.address)


def _may_show(state: LocalState, alias_id: str, check: Check) -> bool:
    """Return whether an alias check may include the output of `check` in its own output.

    It may if both belong to the same service, or if the alias was registered with a token that can read all services
    and nodes.
    """
    if state.check_policy.reads_all(alias_id):
        return True
    own, other = state.check_policy.tenant_of(alias_id), state.tenants.get(fold(check.service_id))
    return (own.owner if own else "") == (other.owner if other else "")


def _redact_check(check: Check) -> Check:
    return replace(check, name="hidden", output="its output requires read permission on all services and nodes")


class RemoteAlias:
    """An alias check of another node or its service, updated by blocking queries."""

    def __init__(
        self,
        definition: CheckDefinition,
        node_name: str,
        report: Callable[[AliasResult], None],
        *,
        shows_output: bool = True,
        is_own: bool = False,
    ) -> None:
        """Create the alias check on the local node `node_name`. `report` is called with each result.

        If `shows_output` is false, the results omit the name and output of the failing check on the other node.
        `is_own` means that the check belongs to a proxy of the target, which then shares the target's maintenance.
        """
        self._is_own = is_own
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
        mirrored = [
            check
            for check in self._checks.value
            if fold(check.service_id) in ("", target) and (fold(check.node), fold(check.check_id)) != self._own
        ]
        others = mirrored if self._shows_output else map(_redact_check, mirrored)
        result = alias_result(others, target=_target(self._definition), target_exists=exists)
        in_maintenance = self._is_own and any(one.status == "critical" and shows_maintenance(one) for one in mirrored)
        self._report(replace(result, cause="maintenance") if in_maintenance else result)


def _target(definition: CheckDefinition) -> str:
    if not definition.alias_service:
        return f"Node {definition.alias_node}"
    where = f" on node {definition.alias_node}" if definition.alias_node else ""
    return f"Service {definition.alias_service}{where}"
