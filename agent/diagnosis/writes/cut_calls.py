"""The warnings about what a write opens and cuts: mesh-wide restrictions, and recent calls."""

from collections.abc import Callable, Sized
from contextlib import suppress
from functools import partial
from typing import Final

import trio

from agent.cluster.state.backends.server_calls import Datacenter
from agent.cluster.state.chain_check import offload, stored_entries
from agent.cluster.state.intention_default import DefaultAllow, is_allowed_by_default
from agent.cluster.state.usage_reports import as_probe
from agent.common.http.messages import ApiRequest
from agent.common.rpc.calls import EdgesGatherCall, ListPairsCall
from agent.diagnosis.located import Located
from agent.diagnosis.stored_pairs import read_pairs
from agent.diagnosis.writes.affected import affected_by, intentions_for
from agent.diagnosis.writes.cut_egress import egress_warnings
from agent.diagnosis.writes.dry_run import Proposal, dry_run, entries_after
from mesh.diagnosis.finding import list_names
from mesh.errors import MeshError
from mesh.model.intentions.pairs import DAY_S
from mesh.rules.effective.lifted_restrictions import is_mesh_wide, lifted_restrictions
from mesh.traffic_metrics.egress import with_stored
from mesh.traffic_metrics.report import MetricsRequest

_SINCE_S: Final = 900.0
_DAYS: Final = 1  # of stored pairs, before today
_GATHER_S_MAX: Final = 1.5  # an unreachable agent must not hold up an urgent deny
_CHECK_S_MAX: Final = 5.0
_AGENTS_MAX: Final = 100  # in a larger cluster, a write does not query every agent
_DEPENDS: Final = "; that depends on unrecorded details, such as their headers, HTTP version or instance"
_CUTS: Final = ("cut", "denies", ""), ("may-cut", "may deny", _DEPENDS)
_OPENINGS: Final = ("opened", "allows", ""), ("may-open", "may allow", _DEPENDS)
_INCOMPLETE: Final = "not all recent calls were tested against the change; `mesh traffic` shows denied calls"
_NOT_COMPARED: Final = "the stored settings could not be read, so the change may end a restriction of the whole mesh"


class CutCalls:
    """A dry run before a write. It never fails the write. Naming calls needs `service:read` on all services."""

    def __init__(
        self,
        backend: Datacenter,
        default_allow: DefaultAllow,
        members: Callable[[], Sized],
        unix_time_s: Callable[[], float],
    ) -> None:
        self._backend, self._default_allow, self._members = backend, default_allow, members
        self._unix_time_s = unix_time_s

    async def warnings(
        self, request: ApiRequest, proposal: Proposal, *, are_settings_stated: bool = False
    ) -> list[str]:
        """Return the warnings for a proposal that is not stored yet. `lifted_restrictions` has the last argument."""
        cuts = *await as_probe(self._denied(request, proposal)), *await self.blocked_egress(request, proposal)
        return [*await self._lifted(proposal, are_settings_stated=are_settings_stated), *dict.fromkeys(cuts)]

    async def blocked_egress(self, request: ApiRequest, proposal: Proposal) -> list[str]:
        """Return the warnings about the calls to external hosts that a proposal blocks."""
        if not proposal.may_block_egress or not request.authorizer.actual.allows_all("service", "read"):
            return []
        with trio.move_on_after(_CHECK_S_MAX), suppress(MeshError):
            return await self._evaluate_egress(request, proposal)
        return [_INCOMPLETE]

    async def _evaluate_egress(self, request: ApiRequest, proposal: Proposal) -> list[str]:
        backend, signals = self._backend, None
        with trio.move_on_after(_GATHER_S_MAX) as gathering:
            if len(self._members()) <= _AGENTS_MAX:
                signals = (await backend.ask(EdgesGatherCall(1.0, signals=MetricsRequest(egress=True)))).signals
        pairs, _ = await read_pairs(backend, request.authorizer.actual, ListPairsCall(days=_DAYS, only_external=True))
        oldest_s = self._unix_time_s() - (_DAYS + 1) * DAY_S
        rows = with_stored((signals and signals.egress) or (), pairs)
        calls = [row.key for row in rows if row.key.outcome in ("listed", "unlisted") and row.last_at_s >= oldest_s]
        found = [_INCOMPLETE] if gathering.cancelled_caught else []
        if not calls:
            return found
        stored, located = await stored_entries(backend), Located(backend)
        _, wanted = await entries_after(backend, proposal, stored)
        await located.read(call.caller for call in calls)
        warnings = egress_warnings(calls, located, stored, wanted)
        return found + await offload(wanted, lambda: [*warnings], rows=len(calls))

    async def _lifted(self, proposal: Proposal, *, are_settings_stated: bool) -> list[str]:
        if not any(map(is_mesh_wide, (*proposal.written, *proposal.deleted))):
            return []
        with trio.move_on_after(_CHECK_S_MAX), suppress(MeshError):
            stored = await stored_entries(self._backend)
            _, wanted = await entries_after(self._backend, proposal, stored)
            return await offload(
                stored, partial(lifted_restrictions, stored, wanted, are_settings_stated=are_settings_stated)
            )
        return [_NOT_COMPARED]

    async def _denied(self, request: ApiRequest, proposal: Proposal) -> list[str]:
        if not proposal.may_deny or not request.authorizer.actual.allows_all("service", "read"):
            return []
        with trio.move_on_after(_CHECK_S_MAX), suppress(MeshError):
            return await self._evaluate(request, proposal)
        return [_INCOMPLETE]

    async def _evaluate(self, request: ApiRequest, proposal: Proposal) -> list[str]:
        backend, gathered = self._backend, None
        affected = await affected_by(backend, proposal)
        if affected.is_none:
            return []
        with trio.move_on_after(_GATHER_S_MAX) as gathering:
            if len(self._members()) <= _AGENTS_MAX:
                gathered = await backend.on_behalf(request.token).ask(
                    EdgesGatherCall(_SINCE_S, services=affected.listed)
                )
        active = (listener for listener in (gathered.listeners if gathered else ()) if listener.edges)
        listeners = [listener for listener in active if affected.includes(listener.service)]
        rows, _ = await read_pairs(
            backend, request.authorizer.actual, ListPairsCall(days=_DAYS, observers=affected.listed)
        )
        pairs = [row for row in rows if affected.includes(row[0].observer)]
        found = [_INCOMPLETE] if gathering.cancelled_caught else []
        if not (listeners or pairs):
            return found
        called = (name for pair, _ in pairs for name in (pair.destination, pair.observer))
        current = await intentions_for(backend, {*called, *(listener.service for listener in listeners)}, proposal)
        allows = await is_allowed_by_default(self._default_allow)
        edges = await dry_run(
            backend, listeners, current, proposal, pairs=pairs, default_allow=allows, names_policies=False
        )
        # Other writes name the calls that they allow.
        for change, verb, condition in _CUTS if proposal.restored is None else (*_CUTS, *_OPENINGS):
            if calls := {
                f"{edge.source or '(plaintext)'} => {edge.destination}" for edge in edges if edge.change == change
            }:
                found.append(f"the change {verb} recent calls: {list_names(calls)}{condition}")
        return found
