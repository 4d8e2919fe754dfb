"""Executes the outputs of `HostWorkloads`, which `mesh.workloads.lifecycle.outputs` describes."""

import logging
import socket
import zlib
from contextlib import suppress
from itertools import chain
from typing import Final

from agent.common.definitions import SIDECAR_SUFFIX
from agent.host.checks.aliases import local_aliases
from agent.host.checks.runner import CheckRunner
from agent.host.workloads.definition import with_link, workload_definition
from agent.host.workloads.host_view import AgentView
from agent.system.net.addresses import LOOPBACK
from mesh.acl.ports import TRANSPARENT_PORT
from mesh.errors import LimitExceeded, NotFound, Refused
from mesh.model.check import CheckDefinition, maintenance_check
from mesh.model.host_workloads import HANDSHAKES_KEY, KIND_KEY, WorkloadSpec
from mesh.names import fold
from mesh.workloads.lifecycle import outputs
from mesh.workloads.lifecycle.inputs import Registered

_LOG = logging.getLogger("mesh.workloads")

OUTBOUND_PORTS: Final = range(15100, 16000)  # of the workloads in the host's network namespace


class Executor:
    """The changes to the agent's services, checks, sidecars and records."""

    def __init__(self, host: AgentView, checks: CheckRunner) -> None:
        self._host = host
        self._state = host.state
        self._checks = checks

    def apply(self, effect: outputs.Effect) -> None:
        state = self._state
        match effect:
            case outputs.SetHold():
                self._host.sidecars.set_hold(effect.sidecar_port, effect.config)
            case outputs.SetHandshakes():
                state.set_meta(effect.workload_id + SIDECAR_SUFFIX, HANDSHAKES_KEY, effect.value)
            case outputs.FailCheck():
                state.update_check(effect.check_id, status="critical", output=effect.output, cause=effect.cause)
            case outputs.MirrorChecks():
                alias = state.definition(f"service:{effect.workload_id}{SIDECAR_SUFFIX}")
                for definition, result in local_aliases([alias] if alias else [], state):
                    state.update_alias(definition.check_id, result)
            case outputs.HurryCheck():
                self._checks.hurry(effect.check_id)
            case outputs.Log():
                _LOG.log(logging.WARNING if effect.is_warning else logging.INFO, "%s", effect.text)

    async def write(self, write: outputs.Write) -> None:
        """Raises MeshError. It does not yield after its change, so the effects that follow are published with it."""
        state, workload_id = self._state, write.workload_id
        match write:
            case outputs.Register():
                await self._register(write)
            case outputs.Deregister():
                if registered := self._host.registered(workload_id):
                    with suppress(NotFound):  # an operator has just done that
                        await state.remove_service(registered.entry.service_id)
                self._host.records.detach(workload_id + SIDECAR_SUFFIX)
            case outputs.ReleasePort():
                self._host.records.detach(workload_id + SIDECAR_SUFFIX)
            case outputs.StoreRecord():
                self.store_record(workload_id)
            case outputs.ReportHealth():
                for result in write.results:
                    await self._checks.heartbeat(
                        result.check_id,
                        status=result.status,
                        output=result.output,
                        cause=result.cause,
                        is_repeatable=result.is_repeatable,
                    )
            case outputs.AddMark():
                await self._add_mark(write)
            case outputs.RemoveMark():
                with suppress(NotFound):
                    await state.remove_check(write.check_id)
            case outputs.ResumeMaintenance():
                await state.add_check(maintenance_check(workload_id, write.reason))
            case outputs.Supersede():
                await state.supersede(write.service, write.successor_id)
            case outputs.Discard():
                with suppress(NotFound):
                    await state.remove_service(write.service.service_id, only=write.service)

    def store_record(self, workload_id: str) -> None:
        if registered := self._host.registered(workload_id):
            self._host.records.attach(registered.sidecar, self._state.token_of(registered.sidecar.service_id))

    async def _add_mark(self, mark: outputs.AddMark) -> None:
        check = CheckDefinition(name=mark.name, check_id=mark.check_id, service_id=mark.service_id, status="critical")
        with suppress(NotFound):  # its service has just been deregistered
            await self._state.add_check(check, source="config")  # this source is not persisted
        self._state.update_check(
            mark.check_id, status="critical", output=mark.output, cause=mark.cause, is_repeatable=True
        )

    async def _register(self, write: outputs.Register) -> None:
        state, workload_id, wanted = self._state, write.workload_id, write.registration
        spec, former, taken = wanted.spec, self._host.registered(workload_id), state.service(workload_id)
        is_own = taken is not None and spec.kind == "unit" and not taken.kind and fold(taken.service) == spec.service
        may_share = former is not None or (is_own and state.service(workload_id + SIDECAR_SUFFIX) is None)
        if taken is not None and KIND_KEY not in taken.meta and not may_share:
            raise Refused(f"this host already has a service with the ID {workload_id}; remove that first")
        outbound_port = self._outbound_port(workload_id, spec, former)
        definition = with_link(workload_definition(workload_id, spec, outbound_port, wanted.sidecar_port), wanted.link)
        replaces_checks = write.is_new_run or not spec.ports
        await state.add_service(
            definition, replace_checks=replaces_checks, token=wanted.token, authorizer=write.authorizer
        )
        if sidecar := state.service(workload_id + SIDECAR_SUFFIX):
            self._host.records.note_port(sidecar)

    def _outbound_port(self, workload_id: str, spec: WorkloadSpec, former: Registered | None) -> int:
        if spec.network_namespace:
            return spec.outbound_port or TRANSPARENT_PORT
        if former is not None and not former.proxy.network_namespace:
            return former.proxy.transparent_proxy.outbound_listener_port
        first = zlib.crc32(workload_id.encode()) % len(OUTBOUND_PORTS)  # so that a freed port is rarely another's next
        for port in chain(OUTBOUND_PORTS[first:], OUTBOUND_PORTS[:first]):
            if not self._state.tenants.is_used(port) and _is_free(port):
                return port
        raise LimitExceeded(f"all ports from {OUTBOUND_PORTS[0]} to {OUTBOUND_PORTS[-1]} are in use; remove some units")


def _is_free(port: int) -> bool:
    with socket.socket() as sock, suppress(OSError):
        sock.bind((LOOPBACK, port))
        return True
    return False
