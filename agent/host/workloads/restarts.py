"""The holds of this host's instances (`mesh.workloads.instances`), as the workers and the callers see them.

A restarting workload stays registered as a last resort, also after its exit, until a successor takes over its sidecar's
port. Callers therefore need no update.

Meanwhile, the agent polls the workers (`mesh.proxy.hold_report`). The instance's metadata tells the callers' hosts
which handshakes to delay or to refuse.
"""

import logging
from collections.abc import Collection, Iterable
from typing import Final

import trio

from agent.common.definitions import SIDECAR_SUFFIX
from agent.host.checks.aliases import local_aliases
from agent.host.services.local_state import LocalState
from agent.host.sidecars import SidecarManager
from agent.host.workers.views import WorkerViews
from agent.system.polling import poll_until
from agent.system.server_contact import ServerContact
from mesh.model.check import Check
from mesh.model.host_workloads import HANDSHAKES_KEY, HOLD_KEY, WorkloadSpec, health_check_id, probe_check_id
from mesh.model.last_resort import STARTING, STOPPING, last_resort_mark
from mesh.proxy.sidecar_config import HoldConfig, SidecarConfig
from mesh.proxy_settings import ProxySettings
from mesh.proxyconfig.neighbours import served_neighbours
from mesh.proxyconfig.unavailable import delayed_ports, stopping_services
from mesh.workloads.instances import Hold, HostInstances, Instance
from mesh.workloads.restart import Outcome, Phase, Process, dependencies

_LOG = logging.getLogger("mesh.workloads")

WORKERS_S: Final = 2.0  # for the workers to begin a hold; usually they need milliseconds
HANDSHAKES_MAX: Final = 36  # as many ports as fit into a value of metadata


def _handshakes(hold: Hold) -> dict[int, str]:
    return hold.restart.handshakes(hold.settings.hold_connections_ms / 1000, trio.current_time())


class Restarts:
    """The driver of the holds, each under the ID of its latest workload."""

    def __init__(
        self,
        state: LocalState,
        sidecars: SidecarManager,
        instances: HostInstances,
        views: WorkerViews,
        contact: ServerContact,
    ) -> None:
        self._views = views
        self._contact = contact
        self._state = state
        self._sidecars = sidecars
        self._instances = instances

    def hold_of(self, workload_id: str) -> Hold | None:
        instance = self._instances.registered.get(workload_id)
        return instance.hold if instance else None

    def failing_checks(self, workload_id: str) -> list[Check]:
        """Return the critical checks of a workload, with those that its application has registered."""
        entry_id = self._state.entry_id(workload_id)
        checks = (*self._state.checks_of(entry_id), *self._state.application_checks(entry_id))
        return [check for check in checks if check.status == "critical"]

    def signal(self, workload_id: str, spec: WorkloadSpec, settings: ProxySettings) -> None:
        """Begin or continue a restart, if the workload serves calls and may hold them."""
        instance = self._instances.registered[workload_id]
        process, now = self._process(instance, spec), trio.current_time()
        marks = set(map(last_resort_mark, self.failing_checks(workload_id)))
        is_serving = process.id and process.listening and marks <= {STARTING, STOPPING}
        may_hold = spec.meta.get(HOLD_KEY) != "false" and (settings.hold_requests_ms or settings.hold_connections_ms)
        if instance.hold:
            instance.hold.restart.receive_signal(now)
        elif is_serving and may_hold:
            _LOG.info("holding new calls to %s, because its last instance %s is stopping", spec.service, workload_id)
            self._instances.begin_hold(instance, process, settings, now)
        self.publish(workload_id)

    async def wait_for_workers(self, workload_id: str) -> None:
        def is_holding() -> bool:
            config = self._sidecars.accepted.get(workload_id + SIDECAR_SUFFIX)
            return config is None or config.hold is not None

        with trio.move_on_after(WORKERS_S):
            await self.read_reports(workload_id)
            await poll_until(is_holding)

    async def read_reports(self, workload_id: str) -> None:
        """Pass the workers' reports to a restart. Without a server, any service on another host may be restarting."""
        reports = await self._views.hold_reports(workload_id + SIDECAR_SUFFIX)
        config, hold = self._sidecars.accepted.get(workload_id + SIDECAR_SUFFIX), self.hold_of(workload_id)
        if not (config and hold and any(report.ports for report in reports)):
            return
        restarting = stopping_services(config) | {instance.service for instance, _ in self._instances.holding()}
        if self._contact.is_cut_off:
            restarting.update(
                name for report in reports for name in report.awaited if not self._instances.of_service(name)
            )
        hold.restart.receive_reports(reports, restarting)
        self.publish(workload_id)

    def observe(self, instance: Instance, spec: WorkloadSpec | None) -> None:
        """Take over a workload's state, or with None its removal, and apply the time limits."""
        restart = instance.hold.restart if instance.hold else None
        did_hold = restart is not None and restart.holds_calls
        process = self._process(instance, spec) if spec and spec.process else None
        self._instances.observe(instance, process, trio.current_time())
        if restart is None:
            return
        if did_hold and restart.phase is Phase.LINGERING:
            _LOG.info("%s ignores its stop signal, so it gets calls until it exits", instance.workload_id)
        if restart.outcome is None:
            self.publish(instance.workload_id)
        else:
            is_usual = restart.outcome in (Outcome.READY, Outcome.NO_SUCCESSOR)
            self.end(instance.workload_id, restart.outcome.value, logging.INFO if is_usual else logging.WARNING)

    def end(self, workload_id: str, reason: str, level: int = logging.WARNING) -> None:
        """Release the calls that wait for a workload. The caller then reports its real health, or removes it."""
        if (instance := self._instances.registered.get(workload_id)) and instance.hold:
            held_s, instance.hold = trio.current_time() - instance.hold.restart.held_since, None
            _LOG.log(level, "stopped holding calls to %s after %.1f s: %s", instance.service, held_s, reason)
            self._sidecars.set_hold(instance.record.port, None)

    def publish(self, workload_id: str) -> None:
        """Show a restart to the workers and the callers. Call it right after any update of the workload's health."""
        if (hold := self.hold_of(workload_id)) is None:
            return
        now, port = trio.current_time(), self._instances.registered[workload_id].record.port
        slow = {instance.service for instance, other in self._instances.holding() if other.restart.is_slow_to_exit(now)}
        others = {instance.service: other.restart for instance, other in self._instances.holding()}
        config = HoldConfig(
            began_at=hold.restart.held_since,
            requests_s=hold.settings.hold_requests_ms / 1000,
            connections_s=hold.settings.hold_connections_ms / 1000,
            exempt_callers=tuple(sorted(slow | dependencies(hold.restart, others))),
            one_way_ports=tuple(sorted(hold.restart.one_way_ports)),
        )
        self._sidecars.set_hold(port, config if hold.restart.holds_calls else None)
        state, handshakes = self._state, sorted(_handshakes(hold).items())
        for number, handshake in sorted(set(handshakes) - hold.logged):
            reason = "it never responds there" if handshake == "delayed" else "hold_connections_ms has passed"
            _LOG.info("new connections to port %d of %s are %s, because %s", number, workload_id, handshake, reason)
        hold.logged.update(handshakes)
        listed = ",".join(f"{number}={handshake}" for number, handshake in handshakes[:HANDSHAKES_MAX])
        state.set_meta(workload_id + SIDECAR_SUFFIX, HANDSHAKES_KEY, listed)
        state.update_check(health_check_id(workload_id), status="critical", output=STOPPING)
        # A successor's sidecar must not be published before its check has the mark.
        if alias := state.definition(f"service:{workload_id}{SIDECAR_SUFFIX}"):
            for _, result in local_aliases([alias], state):
                state.update_check(alias.check_id, status=result.status, output=result.output)

    def is_starting(self, workload_id: str) -> bool:
        return (hold := self.hold_of(workload_id)) is not None and hold.restart.phase is Phase.STARTING

    def held_ports(
        self, caller: WorkloadSpec, neighbours: Iterable[tuple[str, str, bool]]
    ) -> dict[str, tuple[int, ...]]:
        """Return the ports at which a workload's calls wait, for the results of `served_neighbours`."""
        holds = [hold for _, hold in self._instances.holding() if caller.process in hold.callers or caller.is_listening]
        return {
            address: tuple(sorted(port for port in hold.restart.ports if _handshakes(hold).get(port) != "refused"))
            for address, proxy_id, _ in neighbours
            for hold in holds
            if proxy_id.removesuffix(SIDECAR_SUFFIX) in hold.workload_ids
        }

    def delayed_ports(
        self, caller_id: str, config: SidecarConfig, addresses: Collection[str]
    ) -> tuple[tuple[str, int], ...]:
        """Return where a workload's handshakes wait, among its neighbours and `addresses`. None may delay its exit."""
        if (own := self.hold_of(caller_id)) and own.restart.is_slow_to_exit(trio.current_time()):
            return ()
        return delayed_ports(config, addresses) + tuple(
            (address, port)
            for _, hold in self._instances.holding()
            for port, handshake in sorted(_handshakes(hold).items())
            for address, proxy_id, _ in served_neighbours(config)
            if handshake == "delayed" and proxy_id.removesuffix(SIDECAR_SUFFIX) in hold.workload_ids
        )

    def _process(self, instance: Instance, spec: WorkloadSpec) -> Process:
        probe = self._state.check(probe_check_id(instance.workload_id))
        responds = not spec.check_path or (probe is not None and probe.notes == spec.run and probe.status != "critical")
        own_checks = self._state.checks_of(instance.link.service_id) if instance.link.service_id else ()
        return Process(
            id=spec.process,
            declared=frozenset(spec.ports),
            listening=frozenset(spec.ports).difference(spec.closed_ports),
            is_active=spec.health != "critical"
            and responds
            and all(check.status != "critical" for check in own_checks),
            ignores_signal=spec.ignores_signal,
            passes_check=spec.health == "passing",
            has_broken_check=spec.has_broken_check or (spec.health != "passing" and instance.is_unchecked),
        )
