"""The holds of this host's instances, as the workers and the callers see them.

A restarting workload stays registered as a last resort, also after its exit, until a successor takes over its sidecar's
port. Callers therefore need no update.

Meanwhile, the agent polls the workers (`mesh.proxy.retries.hold_report`). The instance's metadata tells the callers'
hosts which handshakes to delay or to refuse.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final

import msgspec

from mesh.health.ranks import EXCUSED_CAUSES
from mesh.health.tag_roles import is_elected_role
from mesh.model.addresses.port_lists import format_handshakes
from mesh.model.host_workloads import HOLD_KEY, WorkloadSpec, health_check_id, listed_mark_id, probe_check_id
from mesh.model.internal_errors import Isolation
from mesh.model.remote.remotes import SIDECAR_SUFFIX
from mesh.proxy.retries.hold_report import HoldReport
from mesh.proxy.sidecar_config import HoldConfig, SidecarConfig
from mesh.proxyconfig.unavailable import delayed_ports, stopping_services
from mesh.workloads.lifecycle.health import STOPPING_OUTPUT
from mesh.workloads.lifecycle.inputs import HostView
from mesh.workloads.lifecycle.instances import Hold, HostInstances, Instance
from mesh.workloads.lifecycle.outputs import Effect, FailCheck, HurryCheck, Log, MirrorChecks, SetHandshakes, SetHold
from mesh.workloads.lifecycle.restart import Outcome, Phase, Process, Restart, dependencies

AGENT_START_S: Final = 5.0  # from loading the records until root's process can report a successor
_USUAL_OUTCOMES: Final = Outcome.READY, Outcome.NO_SUCCESSOR


class _AllHolds(msgspec.Struct, frozen=True, kw_only=True):
    """The facts about all holds that each of them needs."""

    restarts: dict[str, Restart]  # by service
    slow: frozenset[str]  # the services that are slow to exit


def _handshakes(hold: Hold, now: float) -> dict[int, str]:
    return hold.restart.handshakes(hold.settings.hold_connections_ms / 1000, now)


class Holds:
    """The holds, each under the ID of its latest workload. `on_end` gets that ID when one ends."""

    def __init__(
        self, instances: HostInstances, host: HostView, emit: Callable[[Effect], None], on_end: Callable[[str], None]
    ) -> None:
        self._instances = instances
        self._host = host
        self._emit = emit
        self._on_end = on_end
        self._shown: dict[int, tuple[HoldConfig | None, str]] = {}  # with the handshakes, by sidecar port

    def of(self, workload_id: str) -> Hold | None:
        instance = self._instances.registered.get(workload_id)
        return instance.hold if instance else None

    def is_starting(self, workload_id: str) -> bool:
        return (hold := self.of(workload_id)) is not None and hold.restart.phase is Phase.STARTING

    def signal(self, instance: Instance, spec: WorkloadSpec, now: float) -> None:
        """Begin or continue a restart, if the workload serves calls and may hold them."""
        workload_id, process = instance.workload_id, self._process(instance, spec)
        settings = self._host.settings(workload_id)
        causes = {check.cause for check in self._host.failing_checks(workload_id)}
        is_serving = process.id and process.listening and causes <= EXCUSED_CAUSES
        may_hold = spec.meta.get(HOLD_KEY) != "false" and (settings.hold_requests_ms or settings.hold_connections_ms)
        if instance.hold:
            instance.hold.restart.receive_signal(now)
        elif is_serving and may_hold and not self._may_return_as_replica(instance):
            text = f"holding new calls to {spec.service}, because its last instance {workload_id} is stopping"
            self._emit(Log(text=text))
            self._instances.begin_hold(instance, process, settings, now)
        self.publish(workload_id, now)

    def resume(self, instance: Instance, ports: Iterable[int], now: float) -> None:
        """Continue the previous agent's hold. systemd starts a unit only after the agent, if both restart together."""
        stopped = Process(id="", listening=frozenset(ports))
        self._instances.begin_hold(instance, stopped, self._host.settings(instance.workload_id), now)
        self._instances.observe(instance, None, now)
        self.expect_successor(instance.workload_id, now + AGENT_START_S)
        self.publish(instance.workload_id, now)

    def _may_return_as_replica(self, instance: Instance) -> bool:
        """Patroni starts even an only instance as a replica, and registers that before it promotes it."""
        registered = instance.link.description.tags if instance.link.description else ()
        return any(map(is_elected_role, registered)) or self._host.may_lose_role(instance.workload_id)

    def expect_successor(self, workload_id: str, now: float) -> bool:
        """Extend the wait for a stopped workload's successor. Return False if no call waits for one."""
        if hold := self.of(workload_id):
            hold.restart.receive_pending_successor(now)
        return hold is not None and not self.is_starting(workload_id)

    def receive_reports(
        self, workload_id: str, reports: Sequence[HoldReport], config: SidecarConfig, now: float
    ) -> None:
        """Pass the workers' reports to a restart. Without a server, any service on another host may be restarting."""
        hold = self.of(workload_id)
        if hold is None or not any(report.ports for report in reports):
            return
        awaited = {name for report in reports for name in report.awaited}
        restarting = stopping_services(config) if awaited else set()
        for name in awaited:
            local = self._instances.of_service(name)
            if any(instance.hold for instance in local) or (self._host.is_cut_off and not local):
                restarting.add(name)
        restart = hold.restart
        former = restart.one_way_ports, set(restart.awaited), _handshakes(hold, now)
        restart.receive_reports(reports, restarting)
        if former != (restart.one_way_ports, restart.awaited, _handshakes(hold, now)):
            self.publish(workload_id, now)

    def handle_timer(
        self, spec_of: Callable[[Instance], WorkloadSpec | None], isolate: Callable[[str], Isolation], now: float
    ) -> None:
        """Apply the time limits, and show the changes that time has caused."""
        all_holds = self._all(now)
        for instance, hold in self._instances.holding():
            with isolate(instance.workload_id):
                self.observe(instance, spec := spec_of(instance), now)
                if instance.hold:
                    self._show(instance, hold, all_holds, now)
                if instance.hold and spec:
                    self._hurry_checks(instance, spec)

    def _hurry_checks(self, instance: Instance, spec: WorkloadSpec) -> None:
        if spec.check_path and self.is_starting(instance.workload_id):
            self._emit(HurryCheck(check_id=probe_check_id(instance.workload_id)))
        for check in self._host.failing_checks(instance.workload_id) if spec.is_listening else ():
            if check.service_id == instance.link.service_id:
                self._emit(HurryCheck(check_id=check.check_id))

    def observe(self, instance: Instance, spec: WorkloadSpec | None, now: float) -> None:
        """Take over a workload's state, or with None its removal, and apply the time limits."""
        restart = instance.hold.restart if instance.hold else None
        did_hold = restart is not None and restart.holds_calls
        self._instances.observe(instance, self._process(instance, spec) if spec and spec.process else None, now)
        if restart and did_hold and restart.phase is Phase.LINGERING:
            self._emit(Log(text=f"{instance.workload_id} ignores its stop signal, so it gets calls until it exits"))
        if restart and restart.outcome:
            self.end(instance.workload_id, restart.outcome.value, now, is_usual=restart.outcome in _USUAL_OUTCOMES)

    def end(self, workload_id: str, reason: str, now: float, *, is_usual: bool = False) -> None:
        """Release the calls that wait for a workload."""
        if (instance := self._instances.registered.get(workload_id)) and instance.hold:
            held_s, instance.hold = now - instance.hold.restart.held_since, None
            text = f"stopped holding calls to {instance.service} after {held_s:.1f} s: {reason}"
            self._emit(Log(text=text, is_warning=not is_usual))
            self._emit(SetHold(sidecar_port=instance.record.port, config=None))
            self._shown.pop(instance.record.port, None)
            self._on_end(workload_id)

    def publish(self, workload_id: str, now: float) -> None:
        """Show a restart to the workers and the callers. Call it right after any update of the workload's entries."""
        if (instance := self._instances.registered.get(workload_id)) and instance.hold:
            self._shown.pop(instance.record.port, None)
            self._show(instance, instance.hold, self._all(now), now)

    def _all(self, now: float) -> _AllHolds:
        holding = self._instances.holding()
        slow = frozenset(instance.service for instance, hold in holding if hold.restart.is_slow_to_exit(now))
        return _AllHolds(restarts={instance.service: hold.restart for instance, hold in holding}, slow=slow)

    def _show(self, instance: Instance, hold: Hold, all_holds: _AllHolds, now: float) -> None:
        workload_id, port, handshakes = instance.workload_id, instance.record.port, _handshakes(hold, now)
        config = HoldConfig(
            began_at=hold.restart.held_since,
            requests_s=hold.settings.hold_requests_ms / 1000,
            connections_s=hold.settings.hold_connections_ms / 1000,
            exempt_callers=tuple(sorted(all_holds.slow | dependencies(hold.restart, all_holds.restarts))),
            one_way_ports=tuple(sorted(hold.restart.one_way_ports)),
        )
        shown = config if hold.restart.holds_calls else None, format_handshakes(handshakes)
        if shown == self._shown.get(port):
            return
        self._shown[port] = shown
        for number, handshake in sorted(handshakes.items() - hold.logged):
            reason = "it never responds there" if handshake == "delayed" else "hold_connections_ms has passed"
            self._emit(Log(text=f"new connections to port {number} of {workload_id} are {handshake}, because {reason}"))
        hold.logged.update(handshakes.items())
        self._emit(SetHold(sidecar_port=port, config=shown[0]))
        self._emit(SetHandshakes(workload_id=workload_id, value=shown[1]))
        self._emit(FailCheck(check_id=health_check_id(workload_id), output=STOPPING_OUTPUT, cause="stopping"))
        self._emit(MirrorChecks(workload_id=workload_id))

    def held_ports(
        self, caller: WorkloadSpec, neighbours: Iterable[tuple[str, str, bool]], now: float
    ) -> dict[str, tuple[int, ...]]:
        """Return the ports at which a workload's calls wait, for the results of `served_neighbours`."""
        return {
            address: tuple(sorted(port for port in hold.restart.ports if _handshakes(hold, now).get(port) != "refused"))
            for address, hold in self._of_neighbours(neighbours)
            if caller.process in hold.callers or caller.is_listening
        }

    def delayed_ports(
        self,
        caller_id: str,
        config: SidecarConfig,
        addresses: Collection[str],
        neighbours: Iterable[tuple[str, str, bool]],
        now: float,
    ) -> tuple[tuple[str, int], ...]:
        """Return where a workload's handshakes wait, among its neighbours and `addresses`. None may delay its exit."""
        if (own := self.of(caller_id)) and own.restart.is_slow_to_exit(now):
            return ()
        return delayed_ports(config, addresses) + tuple(
            (address, port)
            for address, hold in self._of_neighbours(neighbours)
            for port, handshake in sorted(_handshakes(hold, now).items())
            if handshake == "delayed"
        )

    def _of_neighbours(self, neighbours: Iterable[tuple[str, str, bool]]) -> list[tuple[str, Hold]]:
        ids = [(address, proxy_id.removesuffix(SIDECAR_SUFFIX)) for address, proxy_id, _ in neighbours]
        holding = self._instances.holding() if ids else ()
        return [(address, hold) for _, hold in holding for address, other in ids if other in hold.workload_ids]

    def _process(self, instance: Instance, spec: WorkloadSpec) -> Process:
        probe, mark_id = self._host.check(probe_check_id(instance.workload_id)), listed_mark_id(instance.workload_id)
        responds = not spec.check_path or (probe is not None and probe.notes == spec.run and probe.status != "critical")
        own_checks = self._host.checks_of(instance.link.service_id) if instance.link.service_id else ()
        passes_own = all(check.status != "critical" or check.check_id == mark_id for check in own_checks)
        return Process(
            id=spec.process,
            declared=frozenset(spec.ports),
            listening=frozenset(spec.ports).difference(spec.closed_ports),
            is_active=spec.health != "critical" and responds and passes_own,
            ignores_signal=spec.ignores_signal,
            passes_check=spec.health == "passing",
            has_broken_check=spec.has_broken_check or (spec.health != "passing" and instance.is_unchecked),
        )
