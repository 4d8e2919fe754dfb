"""The restarts of this host's workloads (`mesh.workloads.restart`), as the workers and the callers see them.

A restarting workload stays registered as a last resort, also after its exit, until a successor takes over its sidecar's
port. Callers therefore need no update. Nothing here is stored: the next agent releases all held calls.
"""

import logging
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

import trio

from agent.common.definitions import SIDECAR_SUFFIX
from agent.host.checks.aliases import local_aliases
from agent.host.services.local_state import LocalState
from agent.host.sidecars import SidecarManager
from agent.system.polling import poll_until
from mesh.model.host_workloads import HOLD_KEY, WorkloadSpec, health_check_id, probe_check_id
from mesh.model.last_resort import STARTING, STOPPING, last_resort_mark
from mesh.proxy.sidecar_config import HoldConfig
from mesh.proxy_settings import HOLD_S_MAX, ProxySettings
from mesh.workloads.restart import Outcome, Phase, Process, Restart

_LOG = logging.getLogger("mesh.workloads")

WORKERS_S: Final = 2.0  # for the workers to begin a hold; usually they need milliseconds


@dataclass(frozen=True, kw_only=True)
class Slot:
    """The place of a restarting instance."""

    restart: Restart
    service: str
    port: int  # of its sidecar
    settings: ProxySettings
    proxy_ids: set[str]  # of the instance and its successors
    callers: frozenset[str]  # the processes that were running at its stop


class Restarts:
    """The unfinished restarts, each under the ID of its latest workload."""

    def __init__(self, state: LocalState, sidecars: SidecarManager) -> None:
        self.slots: dict[str, Slot] = {}
        self._state = state
        self._sidecars = sidecars
        self._starting: dict[str, tuple[str, float]] = {}  # those that do not listen: their service, and since when
        self._unchecked: set[str] = set()  # the successors whose HEALTHCHECK was ignored, and has not passed since

    def signal(self, workload_id: str, spec: WorkloadSpec, settings: ProxySettings, running: Iterable[str]) -> None:
        """Begin or continue a restart, if the workload serves calls and may hold them."""
        process, now = self._process(workload_id, spec), trio.current_time()
        sidecar = self._state.service(workload_id + SIDECAR_SUFFIX)
        marks = {last_resort_mark(check) for check in self._state.checks_of(workload_id) if check.status == "critical"}
        is_serving = process.id and process.listening and marks <= {STARTING, STOPPING}
        may_hold = spec.meta.get(HOLD_KEY) != "false" and (settings.hold_requests_ms or settings.hold_connections_ms)
        if workload_id in self.slots:
            self.slots[workload_id].restart.receive_signal(now)
        elif sidecar and is_serving and may_hold:
            _LOG.info("holding new calls to %s, because its last instance %s is stopping", spec.service, workload_id)
            self.slots[workload_id] = Slot(
                restart=Restart(process, now),
                service=spec.service,
                port=sidecar.port,
                settings=settings,
                proxy_ids={sidecar.service_id},
                callers=frozenset(running),
            )
        self.publish(workload_id)

    async def wait_for_workers(self, workload_id: str) -> None:
        def is_holding() -> bool:
            config = self._sidecars.accepted.get(workload_id + SIDECAR_SUFFIX)
            return config is None or config.hold is not None

        with trio.move_on_after(WORKERS_S):
            await poll_until(is_holding)

    def hand_over(self, predecessor: str, successor: str) -> None:
        slot = self.slots[successor] = self.slots.pop(predecessor)
        slot.proxy_ids.add(successor + SIDECAR_SUFFIX)

    def observe(self, workload_id: str, spec: WorkloadSpec | None) -> None:
        """Take over a workload's state, or with None its removal, and apply the time limits."""
        if spec is not None and spec.process and spec.ports and spec.closed_ports == spec.ports:
            self._starting.setdefault(workload_id, (spec.service, trio.current_time()))
        else:
            self._starting.pop(workload_id, None)
        if spec is None or spec.health == "passing":
            self._unchecked.discard(workload_id)
        if (slot := self.slots.get(workload_id)) is None:
            return
        restart, now = slot.restart, trio.current_time()
        restart.receive_concurrent(len(self.slots) - 1)
        if spec is not None and spec.process:
            restart.receive_process(self._process(workload_id, spec), now)
        else:
            restart.receive_exit(now)
        siblings = (start for other, start in self._starting.items() if other != workload_id)
        if any(service == slot.service and now < since + HOLD_S_MAX for service, since in siblings):
            restart.receive_pending_successor(now)  # it started first; callers move the released calls to it
        did_hold = restart.holds_calls
        restart.handle_timer(now)
        if did_hold and restart.phase is Phase.LINGERING:
            _LOG.info("%s ignores its stop signal, so it gets calls until it exits", workload_id)
        if restart.outcome is None:
            self.publish(workload_id)
            return
        if spec is not None and restart.ignores_check:
            self._unchecked.add(workload_id)
        is_usual = restart.outcome in (Outcome.READY, Outcome.NO_SUCCESSOR)
        self.end(workload_id, restart.outcome.value, logging.INFO if is_usual else logging.WARNING)

    def end(self, workload_id: str, reason: str, level: int = logging.WARNING) -> None:
        """Release the calls that wait for a workload. The caller then reports its real health, or removes it."""
        if slot := self.slots.pop(workload_id, None):
            held_s = trio.current_time() - slot.restart.held_since
            _LOG.log(level, "stopped holding calls to %s after %.1f s: %s", slot.service, held_s, reason)
            self._sidecars.set_hold(slot.port, None)

    def publish(self, workload_id: str) -> None:
        """Show a restart to the workers and the callers. Call it right after any update of the workload's health."""
        if (slot := self.slots.get(workload_id)) is None:
            return
        slow = {one.service for one in self.slots.values() if one.restart.is_slow_to_exit(trio.current_time())}
        hold = HoldConfig(
            began_at=slot.restart.held_since,
            requests_s=slot.settings.hold_requests_ms / 1000,
            connections_s=slot.settings.hold_connections_ms / 1000,
            exempt_callers=tuple(sorted(slow)),
        )
        self._sidecars.set_hold(slot.port, hold if slot.restart.holds_calls else None)
        state = self._state
        state.update_check(health_check_id(workload_id), status="critical", output=STOPPING)
        # A successor's sidecar must not be published before its check has the mark.
        if alias := state.definition(f"service:{workload_id}{SIDECAR_SUFFIX}"):
            for _, result in local_aliases([alias], state):
                state.update_check(alias.check_id, status=result.status, output=result.output)

    def is_starting(self, workload_id: str) -> bool:
        return workload_id in self.slots and self.slots[workload_id].restart.phase is Phase.STARTING

    def held_ports(
        self, caller: WorkloadSpec, neighbours: Iterable[tuple[str, str, bool]]
    ) -> dict[str, tuple[int, ...]]:
        """Return the ports at which a workload's calls wait, for the results of `served_neighbours`."""
        return {
            address: tuple(sorted(slot.restart.ports))
            for address, proxy_id, _ in neighbours
            for slot in self.slots.values()
            if proxy_id in slot.proxy_ids and (caller.process in slot.callers or caller.is_listening)
        }

    def _process(self, workload_id: str, spec: WorkloadSpec) -> Process:
        probe = self._state.check(probe_check_id(workload_id))
        responds = not spec.check_path or (probe is not None and probe.notes == spec.run and probe.status != "critical")
        return Process(
            id=spec.process,
            declared=frozenset(spec.ports),
            listening=frozenset(spec.ports).difference(spec.closed_ports),
            is_active=spec.health != "critical" and responds,
            ignores_signal=spec.ignores_signal,
            passes_check=spec.health == "passing",
            has_broken_check=spec.has_broken_check or (spec.health != "passing" and workload_id in self._unchecked),
        )
