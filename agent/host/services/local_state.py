"""The agent's local state: its services, its checks and their latest results.

API registrations are written to disk (mode 0600, fsynced) before the caller gets a response, and are restored after a
restart. Definitions from configuration files are not stored. Reads use memory and never block. IDs are
case-insensitive, as in the catalog: `Web` and `web` are the same service.

`LocalState` orders the changes, stores them and notifies its subscribers. It leaves check results to `CheckTable`,
and the merge of a registration to `RegistrationPlanner`. Its `tokens` and `check_policy` have the permissions.
"""

import logging
from collections.abc import Callable, Collection, Iterable
from pathlib import Path

import trio
from msgspec.structs import replace

from agent.common.definitions import SIDECAR_SUFFIX, ServiceDefinition
from agent.host.services.check_policy import CheckPolicy
from agent.host.services.check_table import CheckTable
from agent.host.services.entries import (
    CheckEntry,
    ServiceEntry,
    Source,
    check_tenant,
    is_reserved,
    of_service,
    reject_network_namespace,
    service_tenant,
    truncate_output,
)
from agent.host.services.inheritance import (
    application_of,
    inherited_check,
    inherited_check_id,
    with_inherited_weights,
)
from agent.host.services.local_files import FileChange, LocalFiles, StoredCheck, StoredResult
from agent.host.services.redirected_ports import RedirectedPorts
from agent.host.services.registration_plan import CHECKS_MAX, RegistrationPlanner
from agent.host.services.registration_tokens import RegistrationTokens
from agent.host.services.sidecar_ports import SidecarPorts
from agent.host.services.unit_entries import check_aside, part_aside, yields_id
from agent.system.net.addresses import LOOPBACK
from agent.system.net.listening import is_local
from agent.system.runtime import Runtime
from agent.system.tasks.subscribers import Subscribers
from mesh.acl.authorizer import ALLOW_ALL, AclAuthorizer
from mesh.acl.tenants import AGENT, Tenants, separate_key
from mesh.errors import Code, LimitExceeded, NotFound, Refused
from mesh.health.checks import AliasResult
from mesh.model.catalog import SIDECAR_KIND, Service
from mesh.model.check import (
    Check,
    CheckCause,
    CheckDefinition,
    CheckStatus,
    GatewayReport,
)
from mesh.model.host_workloads import ASIDE_SUFFIX, KIND_KEY, LISTED_AS_KEY, SUPERSEDED_KEY
from mesh.model.security.acl import secret_digest
from mesh.names import fold
from mesh.rules.gateways.reports import CHECK_NAME as GATEWAY_CHECK

OUTPUT_FRAME_BYTES = 1024  # room for text around a target's output, such as the URL or the aliased check

_LOG = logging.getLogger("mesh.local_state")


def unknown_service(service_id: str) -> NotFound:
    """Return the error for a service ID that is not registered on this agent."""
    return NotFound(
        f'Unknown service ID "{service_id}". Ensure that the service ID is passed, not the service name.',
        code=Code.SERVICE_NOT_FOUND,
    )


def unknown_check(check_id: str) -> NotFound:
    """Return the error for a check ID that is not registered on this agent."""
    return NotFound(f'Unknown check ID "{check_id}". Ensure that the check ID is passed, not the check name.')


class LocalState:
    """The services and checks of one agent. Changes are serialized, and subscribers are notified after each."""

    def __init__(
        self,
        node_name: str,
        runtime: Runtime,
        *,
        data_dir: Path | None = None,
        sidecar_ports: tuple[int, int] = (21000, 21255),
        loopback: str = LOOPBACK,
        check_output_bytes_max: int = 4096,
        script_sources: Collection[Source] = (),
        file_token: Callable[[], str] = str,
        agent_ports: Iterable[int] = (),
        has_netns_broker: bool = False,
        recorded_ports: Callable[[], set[int]] = set,
        checks_use_agent_tls: bool = False,
    ) -> None:
        """Create an empty state. Nothing is stored if `data_dir` is None.

        `sidecar_ports` is the inclusive range for sidecars without a port, and `loopback` is the address that their
        checks use. `script_sources` lists the sources that may define script checks. `file_token` returns the token for
        services in configuration files that set none. `agent_ports` lists the agent's own TCP ports, which a sidecar
        may use only with agent:write. `recorded_ports` returns the sidecar ports that stopped workloads need again.
        """
        self._node_name = node_name
        self._runtime = runtime
        self._files = LocalFiles(data_dir)
        self.tenants = Tenants(node_name, agent_ports, is_local)
        self._sidecar_ports = SidecarPorts(sidecar_ports, self.tenants.is_used, runtime.unix_time_s, recorded_ports)
        self._redirected_ports = RedirectedPorts(self.tenants, self._files)
        self._stored_ports: dict[str, int] = {}
        self._check_output_bytes_max = check_output_bytes_max
        self._has_netns_broker = has_netns_broker
        self.discards_output = False  # `discard_check_output`
        self._services: dict[str, ServiceEntry] = {}
        self._services_view: tuple[Service, ...] | None = None  # cached until the next change
        self._checks = CheckTable(node_name, uses_agent_tls=checks_use_agent_tls)
        self.tokens = RegistrationTokens(self._services, file_token)
        self.check_policy = CheckPolicy(
            self._checks,
            self.service,
            self.tenants,
            script_sources=script_sources,
            loopback=loopback,
            output_bytes_max=check_output_bytes_max,
        )
        self._planner = RegistrationPlanner(
            self._services,
            self._checks,
            self._sidecar_ports,
            self._redirected_ports,
            loopback=loopback,
            now_s=runtime.unix_time_s,
        )
        self._subscribers = Subscribers[[]]()
        self._output_subscribers = Subscribers[[]]()  # also notified of output-only changes
        self._trackers: list[dict[str, None]] = []
        self._lock = trio.Lock()

    # -- reads

    @property
    def node_name(self) -> str:
        """The name of this agent's node."""
        return self._node_name

    def services(self) -> tuple[Service, ...]:
        """Return all services, sorted by ID."""
        if self._services_view is None:
            self._services_view = tuple(self._services[key].stored.service for key in sorted(self._services))
        return self._services_view

    def checks(self) -> tuple[Check, ...]:
        """Return all checks, sorted by ID."""
        return self._checks.rows()

    def service(self, service_id: str) -> Service | None:
        entry = self._services.get(fold(service_id))
        return entry.stored.service if entry else None

    def is_configured(self, service_id: str) -> bool:
        """Return whether a service comes from a configuration file."""
        entry = self._services.get(fold(service_id))
        return entry is not None and entry.source == "config"

    def registered_at(self, service_id: str) -> float:
        """Return the Unix time of a service's latest registration, or 0 if that is unknown."""
        entry = self._services.get(fold(service_id))
        return entry.stored.registered_at_s if entry else 0.0

    def token_of(self, service_id: str) -> str:
        """Return the secret of the token with which the agent acts for the service. `tokens` has the details."""
        return self.tokens.token_of(service_id)

    def check(self, check_id: str) -> Check | None:
        entry = self._checks.get(fold(check_id))
        return entry.row if entry else None

    def definition(self, check_id: str) -> CheckDefinition | None:
        """Return the check's definition, or None if there is no such check."""
        entry = self._checks.get(fold(check_id))
        return entry.definition if entry else None

    def checks_of(self, service_id: str) -> tuple[Check, ...]:
        """Return a service's checks sorted by ID, or the node's checks for an empty ID."""
        return self._checks.rows_of(fold(service_id))

    def entry_id(self, workload_id: str) -> str:
        """Return the ID of a workload's own entry."""
        sidecar = self._services.get(fold(workload_id + SIDECAR_SUFFIX))
        return (sidecar and sidecar.stored.sidecar_of) or workload_id

    def is_application_of(self, proxy_id: str, service_id: str) -> bool:
        """Return whether a proxy is the sidecar of a service."""
        entry = self._services.get(fold(proxy_id))
        if entry is None or entry.stored.service.proxy is None or not service_id:
            return False
        return fold(service_id) in map(
            fold, (entry.stored.sidecar_of, entry.stored.service.proxy.destination_service_id)
        )

    def application_checks(self, service_id: str) -> tuple[Check, ...]:
        """Return the checks of the registration that is listed in the place of a unit's entry."""
        listed_as = (entry := self.service(service_id)) and entry.meta.get(LISTED_AS_KEY)
        return self.checks_of(listed_as) if listed_as else ()

    def mirrored_by(self, alias: CheckDefinition) -> tuple[Check, ...]:
        """Return the checks that a local alias check mirrors."""
        target = alias.alias_service
        return *self.checks_of(""), *(self.checks_of(target) if target else ()), *self.application_checks(target)

    def track(self) -> dict[str, None]:
        """Return a new dict to which a service's case-folded ID is added whenever the service or its checks change.

        The key "" means that a node check changed. The caller deletes each key after processing it.
        """
        tracker: dict[str, None] = {}
        self._trackers.append(tracker)
        return tracker

    def keys(self) -> tuple[str, ...]:
        """Return the case-folded IDs of all services, preceded by "", which stands for the node's own checks."""
        return ("", *self._services)

    def is_free_sidecar_port(self, port: int) -> bool:
        """Return whether a port is in the range for sidecars, and no registration uses it."""
        return self._sidecar_ports.is_free(port)

    def unused_sidecar_port(self) -> int:
        """Return the port that a new sidecar would get. Raises InvalidRequest if all are in use."""
        return self._sidecar_ports.lowest_free()

    def is_proven(self, check_id: str) -> bool:
        """Return True unless the check is still waiting for its first result since the agent restarted."""
        return self._checks.is_proven(fold(check_id))

    def restored_expiry_s(self, check_id: str) -> float | None:
        """Return the Unix time at which a TTL result restored from disk expires, or None if none was restored."""
        return self._checks.restored_expiry_s(fold(check_id))

    def subscribe(self, callback: Callable[[], None], *, outputs: bool = False) -> Callable[[], None]:
        """Call `callback`, which must not block, after every change. Return a function that unsubscribes it.

        Many health endpoints print a timestamp, so a change to only a passing check's output needs `outputs`.
        """
        tables = (self._subscribers, self._output_subscribers) if outputs else (self._subscribers,)
        subscriptions = [table.add(callback) for table in tables]

        def unsubscribe() -> None:
            for end in subscriptions:
                end()

        return unsubscribe

    def _notify(self, changed: Iterable[str], *, redefined: bool = False, only_output: bool = False) -> None:
        """Call the subscribers, and record the service IDs in `changed` in every dict that `track` has returned."""
        keys = dict.fromkeys(changed)
        if redefined:
            sidecars = {one for key in keys for one in (key, key + SIDECAR_SUFFIX, *self.tenants.sidecars_of(key))}
            keys |= dict.fromkeys(filter(self._inherit, sorted(sidecars)))
            self._services_view = None
            self.tokens.invalidate()
        for tracker in self._trackers:
            tracker.update(keys)
        (self._output_subscribers if only_output else self._subscribers).tell()

    def _inherit(self, key: str) -> bool:
        """Give a sidecar the weights and the health of its application. Return whether that has changed it."""
        entry, check_key = self._services.get(key), fold(inherited_check_id(key))
        if entry is None:
            return False
        application = application_of(entry.stored, self.service)
        stored = with_inherited_weights(entry.stored, application)
        if stored is not entry.stored:
            self._services[key] = replace(entry, stored=stored)
        own = (check.definition for check in self._checks.of_service(key).values())
        is_sidecar = stored.service.kind == SIDECAR_KIND
        wanted = inherited_check(stored.service, application, own, self._node_name) if is_sidecar else None
        if wanted == self.definition(check_key):
            return stored is not entry.stored
        self._drop_check(check_key)
        if wanted is not None:
            self._put_check(check_key, self._checks.new_entry(wanted, stored.service, "config", with_service=False))
            self._checks.presume_result(check_key, self.mirrored_by(wanted))
        return True

    def _put_service(self, entry: ServiceEntry) -> None:
        key = fold(entry.stored.service.service_id)
        if (former := self._services.get(key)) and former.stored.service != entry.stored.service:
            self._redirected_ports.record(former.stored.service)
        self._services[key] = entry
        self._sidecar_ports.release(self.tenants.put(key, service_tenant(entry)))
        self._redirected_ports.record(entry.stored.service)
        if is_reserved(entry.stored.service):
            _LOG.error("service %s is kept out of the catalog: its name or ID is reserved; choose another", key)

    def _drop_service(self, key: str) -> None:
        service = self._services.pop(key).stored.service
        if service.kind == SIDECAR_KIND:
            self._sidecar_ports.hold(service.port, key)
            self._redirected_ports.record(service)
        self._sidecar_ports.release(self.tenants.put(key, None))

    def _put_check(self, key: str, entry: CheckEntry) -> None:
        self._release_check_ports(key)
        self._checks.put(key, entry)
        owner = self.tenants.get(fold(entry.definition.service_id))
        self.tenants.put(separate_key(key), check_tenant(entry, owner))

    def _drop_check(self, key: str) -> None:
        self._release_check_ports(key)
        self._checks.drop(key)

    def _release_check_ports(self, key: str) -> None:
        if key in self._checks:
            self._sidecar_ports.release(self.tenants.put(separate_key(key), None))

    # -- services

    async def add_service(
        self,
        definition: ServiceDefinition,
        *,
        source: Source = "api",
        replace_checks: bool = False,
        token: str = "",
        authorizer: AclAuthorizer = ALLOW_ALL,
        gateway_token: str = "",
        arrived_at_s: float = 0.0,
    ) -> None:
        """Register or update a service with its checks and sidecar.

        Existing checks keep their status. Checks that the definition omits remain, unless `replace_checks` is set.
        `token` is used if the definition has none, and `gateway_token` is stored in its place. Raises PermissionDenied,
        InvalidRequest, Refused (scripts are disabled), LimitExceeded or StorageFailed, and then changes nothing.
        `arrived_at_s` is the Unix time of a request that may have waited since.
        """
        for part in filter(None, (definition, definition.sidecar)):
            self.check_policy.reject_scripts(part.checks, source)
            if not self._has_netns_broker:
                reject_network_namespace(part.service)
        if source == "config":
            await self._reclaim_check_ids(definition)
        async with self._lock:
            self._redirected_ports.refresh()
            definition = self._share_id(definition)
            registrant = secret_digest(token).hex() if gateway_token else ""
            token = gateway_token or definition.token or token
            services, checks, gone = self._planner.plan(
                definition, source, token, registrant, arrived_at_s, replace_checks=replace_checks
            )
            grant, widened = self.tenants.authorize([service_tenant(one) for one in services.values()], authorizer)
            services = {
                key: entry.granted(grant, authorizer).continuing(self._services.get(key))
                for key, entry in services.items()
            }
            services |= {key: self._services[key].granted(wider) for key, wider in widened.items()}
            changes = [change for entry in services.values() for change in self._service_changes(entry)]
            moved = [key for key, entry in checks.items() if entry.with_service and self._has_own_file(key)]
            changes += [self._files.check(key, None) for key in moved]
            parted = [key for key, entry in checks.items() if not entry.with_service and self._checks[key].with_service]
            changes += [change for key in parted for change in self._check_changes(key, checks[key])]
            changes += self._check_removals(sorted(gone))
            await self._write(services[fold(definition.service.service_id)], changes)
            for entry in services.values():
                self._put_service(entry)
            for key in gone:
                self._drop_check(key)
            new = [key for key in checks if key not in self._checks]
            for key, check in checks.items():
                self._put_check(key, check)
            if source == "config":
                self._checks.note_unproven(new)
        self._notify(services, redefined=True)

    def _share_id(self, definition: ServiceDefinition) -> ServiceDefinition:
        """Give a unit's entry another ID if its application has the same one, whichever of them comes first."""
        new, old = definition.service, self.service(definition.service.service_id)
        is_aside = self.entry_id(new.service_id).endswith(ASIDE_SUFFIX)
        if not (is_aside or (old and (yields_id(new, old) or yields_id(old, new)))):
            return definition
        if not is_aside and self.service(new.service_id + ASIDE_SUFFIX):
            raise Refused(f"this host already has a service with the ID {new.service_id}{ASIDE_SUFFIX}; remove that")
        if definition.sidecar:
            if KIND_KEY not in new.meta:
                raise Refused(f"the unit of {new.service_id} has a sidecar already; leave out Connect.SidecarService")
            definition = replace(definition, sidecar=part_aside(definition.sidecar, new.service_id))
            return part_aside(definition, new.service_id)
        if old and not is_aside and yields_id(old, new):
            self._set_aside(old.service_id)
        return definition

    def _set_aside(self, workload_id: str) -> None:
        keys = [key for key in (fold(workload_id), fold(workload_id + SIDECAR_SUFFIX)) if key in self._services]
        aside, changes = workload_id + ASIDE_SUFFIX, [self._files.service(keys[0], None)]
        for key in keys:
            stored = part_aside(self._services[key].stored, workload_id)
            entry = replace(self._services[key], stored=replace(stored, sidecar_of=stored.sidecar_of and aside))
            changes += self._service_changes(entry)
            self._put_service(entry)
            for check_key, check in self._checks.of_service(key).items():
                if check.definition.type != "maintenance":  # that stays with the ID, by which it is ended
                    row = replace(check.row, service_id=stored.service.service_id)
                    moved = replace(check, definition=check_aside(check.definition, workload_id), row=row)
                    self._put_check(check_key, moved)
        self._drop_service(keys[0])
        self._files.defer(changes)
        self._notify((*keys, fold(aside)), redefined=True)

    def is_registered_as(self, definition: ServiceDefinition) -> bool:
        """Return whether registering a definition, with `replace_checks`, would change no service and no check."""
        services, _, gone = self._planner.plan(definition, "api", "", "", 0.0, replace_checks=True)
        return not gone and all(
            (known := self._services.get(key))
            and (known.stored.service, known.stored.checks) == (entry.stored.service, entry.stored.checks)
            for key, entry in services.items()
        )

    async def _reclaim_check_ids(self, definition: ServiceDefinition) -> None:
        """Remove other services' API-registered checks whose IDs `definition` uses. A conflict would block startup."""
        for check in (check for part, _ in self._planner.parts(definition) for check in part.checks):
            entry = self._checks.get(fold(check.check_id))
            if entry and entry.source == "api" and fold(entry.definition.service_id) != fold(check.service_id):
                _LOG.warning("removing check %s, registered by API: a configuration file uses its ID", check.check_id)
                await self.remove_check(check.check_id)

    async def remove_service(self, service_id: str, *, only: Service | None = None) -> None:
        """Deregister a service with its checks and its sidecar. Raises NotFound or StorageFailed.

        With `only`, a later registration of the ID is not found.
        """
        async with self._lock:
            key = fold(service_id)
            if key not in self._services or (only and self.service(key) is not only):
                raise unknown_service(service_id)
            keys = [key]
            sidecar = self._services.get(key.removesuffix(ASIDE_SUFFIX) + SIDECAR_SUFFIX)
            if sidecar is not None and fold(sidecar.stored.sidecar_of) == key:
                keys.append(fold(sidecar.stored.service.service_id))
            checks = [check_key for each in keys for check_key in self._checks.of_service(each)]
            changes = [self._files.service(each, None) for each in keys]
            await self._write(self._services[key], [*changes, *self._check_removals(checks)])
            for each in keys:
                self._drop_service(each)
            for check_key in checks:
                self._drop_check(check_key)
        self._notify(keys, redefined=True)

    async def supersede(self, service: Service, successor_id: str) -> None:
        """Keep a service out of the catalog until its next registration, unless that has already happened."""
        async with self._lock:
            key = fold(service.service_id)
            if (entry := self._services.get(key)) is None or entry.stored.service is not service:
                return
            marked = replace(service, meta=service.meta | {SUPERSEDED_KEY: successor_id})
            self._services[key] = replace(entry, stored=replace(entry.stored, service=marked))
            self._files.defer(self._service_changes(self._services[key]))
        self._notify((key,), redefined=True)

    async def replace_token(self, former: str, secret: str) -> None:
        """Put an ACL token in the place of a lost one, in all registrations from the API."""
        tokens, digests = {former: secret}, {secret_digest(former).hex(): secret_digest(secret).hex()}
        async with self._lock:
            changed = {}
            for key, entry in self._services.items():
                token, registrant = entry.stored.token, entry.stored.registrant
                if entry.source != "config" and (token in tokens or registrant in digests):
                    token, registrant = tokens.get(token, token), digests.get(registrant, registrant)
                    changed[key] = replace(entry, stored=replace(entry.stored, token=token, registrant=registrant))
            await self._files.apply_or_defer(
                [change for entry in changed.values() for change in self._service_changes(entry)]
            )
            for entry in changed.values():
                self._put_service(entry)
        self._notify(changed, redefined=True)

    # -- checks

    async def add_check(
        self, definition: CheckDefinition, *, source: Source = "api", authorizer: AclAuthorizer = ALLOW_ALL
    ) -> None:
        """Register or update a check separately from its service. An existing check keeps its status by default.

        Raises NotFound for an unknown service ID, Refused if scripts are disabled, PermissionDenied, InvalidRequest,
        LimitExceeded or StorageFailed.
        """
        self.check_policy.reject_scripts((definition,), source)
        async with self._lock:
            service = self.service(definition.service_id) if definition.service_id else None
            if definition.service_id and service is None:
                raise NotFound(f'ServiceID "{definition.service_id}" does not exist')
            if service is not None:
                definition = replace(definition, service_id=service.service_id)
            key = fold(definition.check_id)
            if len(self._checks) + (key not in self._checks) > CHECKS_MAX:
                raise LimitExceeded(f"this agent has reached its limit of {CHECKS_MAX} checks; deregister some first")
            earlier = self._checks.get(key)
            for one in (definition, earlier.definition) if earlier else (definition,):
                self.tenants.require_service(one.service_id, authorizer)
            self._redirected_ports.refresh()
            grant = self.tenants.authorize_check(definition, service, authorizer)
            entry = replace(self._checks.new_entry(definition, service, source, with_service=False), grant=grant)
            changes = self._check_changes(key, entry)
            owner = self._without_check(earlier) if earlier else None
            if owner is not None:
                changes += self._service_changes(owner)
            await (self._files.apply_or_defer if definition.type == "maintenance" else self._files.apply)(changes)
            if owner is not None:
                self._put_service(owner)
            self._put_check(key, entry)
            if earlier is None and source == "config":
                self._checks.note_unproven([key])
        self._notify({fold(one.definition.service_id) for one in (earlier, entry) if one}, redefined=True)

    async def remove_check(self, check_id: str) -> None:
        """Deregister a check. Raises NotFound or StorageFailed."""
        async with self._lock:
            key = fold(check_id)
            entry = self._checks.get(key)
            if entry is None:
                raise unknown_check(check_id)
            owner = self._without_check(entry)
            changes = self._check_removals([key])
            if owner is not None:
                changes += self._service_changes(owner)
            await self._files.apply(changes)
            if owner is not None:
                self._put_service(owner)
            self._drop_check(key)
        self._notify((fold(entry.definition.service_id),), redefined=True)

    def update_check(
        self,
        check_id: str,
        *,
        status: CheckStatus,
        output: str,
        cause: CheckCause = "",
        is_repeatable: bool | None = None,
        gateway: GatewayReport | None = None,
    ) -> None:
        """Record a check's result, and `is_repeatable` unless that is None. Does nothing for a deregistered check."""
        key = fold(check_id)
        entry = self._checks.get(key)
        if entry is None:
            return
        was_unproven = not self._checks.is_proven(key)
        output = (
            "" if self.discards_output else truncate_output(output, self._check_output_bytes_max + OUTPUT_FRAME_BYTES)
        )
        former = entry.row
        is_repeatable = former.is_repeatable if is_repeatable is None else is_repeatable
        row = replace(former, status=status, output=output, gateway=gateway, cause=cause, is_repeatable=is_repeatable)
        if row != former or was_unproven:
            self._checks.set_result(key, row)
            still_passes = status == "passing" == former.status and is_repeatable == former.is_repeatable
            only_output = still_passes and not was_unproven and row.name != GATEWAY_CHECK
            self._notify((fold(entry.definition.service_id),), only_output=only_output)

    def update_alias(self, check_id: str, result: AliasResult) -> None:
        status, output = result.status, result.output
        self.update_check(
            check_id, status=status, output=output, cause=result.cause, is_repeatable=result.is_repeatable
        )

    def adopt_results(self, rows: Iterable[Check]) -> None:
        """Copy the catalog's results into the checks that have not run since a restart."""
        if changed := self._checks.adopt_results(rows, self.mirrored_by):
            self._notify(changed)

    def adopt_tags(self, service_id: str, tags: tuple[str, ...]) -> None:
        """Give a service with `enable_tag_override` the catalog's tags, and also its sidecar, if that had the same."""
        keys = [own := fold(service_id)]
        sidecar, former = self._services.get(own + SIDECAR_SUFFIX), self._services[own].stored.service.tags
        if sidecar and fold(sidecar.stored.sidecar_of) == own and sidecar.stored.service.tags == former:
            keys.append(own + SIDECAR_SUFFIX)
        for key in keys:
            entry = self._services[key]
            service = replace(entry.stored.service, tags=tags)
            self._services[key] = replace(entry, stored=replace(entry.stored, service=service))
            for check_key, check in self._checks.of_service(key).items():
                self._checks.set_row(check_key, of_service(check.row, service))
        self._notify(keys, redefined=True)

    def set_meta(self, service_id: str, name: str, value: str) -> None:
        """Set one pair of a service's metadata until its next registration, or with "" remove it."""
        key = fold(service_id)
        if (entry := self._services.get(key)) and entry.stored.service.meta.get(name, "") != value:
            others = {other: text for other, text in entry.stored.service.meta.items() if other != name}
            service = replace(entry.stored.service, meta=others | ({name: value} if value else {}))
            self._services[key] = replace(entry, stored=replace(entry.stored, service=service))
            self._notify((key,), redefined=True)

    async def keep_result(self, check_id: str, *, expires_at_s: float) -> None:
        """Store a TTL check's latest result, so that it survives a restart before `expires_at_s` (Unix time).

        The file is not fsynced, since the application's next heartbeat replaces a lost result. Raises StorageFailed.
        """
        entry = self._checks.get(fold(check_id))
        if entry is None:
            return
        row = entry.row
        result = StoredResult(row.check_id, row.status, row.output, expires_at_s, row.cause or "", row.is_repeatable)
        owner = self._services.get(fold(entry.definition.service_id))
        await self._write(owner, [self._files.result(fold(check_id), result)], durable=False)

    def _without_check(self, entry: CheckEntry) -> ServiceEntry | None:
        """Return a copy of the check's service entry without the check, or None for a separately registered check."""
        if not entry.with_service:
            return None
        owner = self._services[fold(entry.definition.service_id)]
        key = fold(entry.definition.check_id)
        checks = tuple(check for check in owner.stored.checks if fold(check.check_id) != key)
        return replace(owner, stored=replace(owner.stored, checks=checks))

    # -- disk

    async def _write(self, owner: ServiceEntry | None, changes: list[FileChange], *, durable: bool = True) -> None:
        """Apply the changes to a service's files. A workload's start or stop does not wait for that."""
        if owner is not None and KIND_KEY in owner.stored.service.meta and AGENT in service_tenant(owner).grant.owners:
            self._files.defer(changes)
        else:
            await self._files.apply(changes, durable=durable)

    def _service_changes(self, entry: ServiceEntry) -> list[FileChange]:
        """Return the file updates for a service: write it if it came from the API, else delete any older API copy."""
        key = fold(entry.stored.service.service_id)
        if entry.source == "api":
            return [self._files.service(key, entry.stored)]
        former = self._services.get(key)
        return [self._files.service(key, None)] if former is not None and former.source == "api" else []

    def _check_changes(self, key: str, entry: CheckEntry) -> list[FileChange]:
        """Return the file updates for a check: write it if it came from the API, else delete any older API copy."""
        if entry.source == "api":
            return [self._files.check(key, StoredCheck(entry.definition, entry.grant))]
        return [self._files.check(key, None)] if self._has_own_file(key) else []

    def _check_removals(self, keys: Iterable[str]) -> list[FileChange]:
        """Return the file changes that remove the checks and their stored results."""
        return [change for key in keys for change in (self._files.check(key, None), self._files.result(key, None))]

    def _has_own_file(self, check_key: str) -> bool:
        entry = self._checks.get(check_key)
        return entry is not None and not entry.with_service and entry.source == "api"

    async def store_sidecar_ports(self) -> None:
        """Store the ports of the sidecars in configuration files. Call it once all those files have been applied.

        The next agent assigns the same ports, in whatever order it reads the files. A new port would end the
        sidecar's open connections, and callers would reach another service's sidecar until they learn of the change.
        """
        async with self._lock:
            self._sidecar_ports.reserve({})
            ports = {
                key: entry.stored.service.port
                for key, entry in self._services.items()
                if entry.source == "config" and entry.stored.sidecar_of
            }
            if ports != self._stored_ports:
                await self._files.apply_or_defer([self._files.sidecar_ports(ports)])
                self._stored_ports = ports

    async def store_deferred(self) -> None:
        """Keep trying to store workloads, and a maintenance mode that began on a full disk, until cancelled."""
        await self._files.run()

    async def flush(self) -> None:
        """Store those changes now, before the agent stops."""
        await self._files.write_deferred()

    async def restore(self) -> None:
        """Load the stored registrations, logging and skipping invalid files. Raises StorageFailed."""
        services, checks, results = await self._files.read()
        self._stored_ports = await self._files.read_sidecar_ports()
        self._sidecar_ports.reserve(self._stored_ports)
        await self._redirected_ports.restore()
        for stored in services:
            service_id = stored.service.service_id
            stored = replace(stored, checks=tuple(replace(check, service_id=service_id) for check in stored.checks))
            self._put_service(ServiceEntry(stored, "api"))
            for check in stored.checks:
                entry = self._checks.new_entry(check, stored.service, "api", with_service=True)
                self._put_check(fold(check.check_id), entry)
        for stored_check in checks:
            definition = stored_check.definition
            service = self.service(definition.service_id) if definition.service_id else None
            if definition.service_id and service is None:
                _LOG.warning(
                    "check %s was not restored: its service %s no longer exists",
                    definition.check_id,
                    definition.service_id,
                )
                continue
            entry = self._checks.new_entry(definition, service, "api", with_service=False)
            self._put_check(fold(definition.check_id), replace(entry, grant=stored_check.grant))
        self._checks.restore_results(results, self._runtime.unix_time_s())
        self._checks.note_unproven(self._checks, is_restored=True)
        self._notify(self.keys(), redefined=True)
