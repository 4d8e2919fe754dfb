"""The steps that migrate the agent's data directory. The replicated state in `raft/` has its own."""

import logging
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final
lazy import shutil

import msgspec
from msgspec.structs import replace

from agent.cluster.state.stored_inputs import journal_owner
from agent.common.config import AgentConfig
from agent.common.definitions.check import RENAMED_PREFIX, is_reserved_id
from agent.common.definitions.sidecar import probes_absent_listener
from agent.host.services.local_files import FILE_BYTES_MAX, LocalFiles, StoredCheck, StoredResult, StoredService
from agent.host.services.records import ServiceRecord, instance_behind
from agent.migrations.runner import Step, migrate_folder
from agent.system.files import replace_file, sync_folder
from agent.system.journal import Journal
from mesh.dns.settings import DnsSettings
from mesh.errors import ProtocolError
from mesh.model.addresses.ports import with_parent_ports
from mesh.model.catalog import MESH_GATEWAY_KIND, Proxy, Service
from mesh.model.check import NODE_MAINTENANCE_ID, SERVICE_MAINTENANCE_PREFIX, CheckDefinition
from mesh.names import fold
from mesh.rules.traffic.proxy_keys import respelled, respelled_upstream
from mesh.wire import Codec, encode
from mesh.workloads.lifecycle.instances import InstanceRecord
lazy from mesh.state.migrations.causes import cause_in

_LOG = logging.getLogger("mesh.migrations")


def migrate_data_dir(config: AgentConfig, node_id: str) -> None:
    """Migrate the agent's files, if it has a data directory. This blocks, and raises ConfigError."""
    if not config.data_dir:
        return
    folder = Path(config.data_dir)
    inputs = Journal(folder / "service-records", journal_owner(node_id, config.node_name, config.datacenter))
    steps = (
        Step(1, partial(_delete_rendered_configs, folder)),
        Step(1, partial(_delete_outdated_inputs, folder, inputs)),
        Step(1, partial(_give_records_instances, inputs)),
        Step(1, partial(_leave_mesh_gateways_unmanaged, folder)),
        Step(1, partial(_match_sidecars_to_parents, folder)),
        Step(1, partial(_rename_reserved_checks, folder)),
        Step(1, partial(_respell_config_keys, folder)),
        Step(1, partial(_report_tag_cache_limit, folder, config.dns)),
    )
    migrate_folder(folder, steps)
    _give_results_causes(folder)  # 0.10.0 has left such results in format 1, and a new format would end the rollback


# ---- caches


def _delete_rendered_configs(folder: Path) -> None:
    """Delete the proxy configurations that 0.5.0 and 0.6.0 cached. One contact with a server replaces them."""
    if (configs := folder / "proxy-configs").exists():
        shutil.rmtree(configs)
        sync_folder(folder)


def _delete_outdated_inputs(folder: Path, inputs: Journal) -> None:
    """Delete the stored inputs if a release before 0.7.0 has received later rules, because they may lack a deny.

    Those releases left the inputs alone, and began `rule-index` with a digit or a plus sign instead of a space.
    """
    path = folder / "rule-index"
    try:
        content = path.read_bytes()
        index = int(content)
    except OSError, ValueError:
        return  # the agent deletes the inputs whenever this file is missing or damaged
    if not content.startswith(b" "):
        inputs.delete()
        replace_file(path, b" %019d\n" % index)
        sync_folder(folder)


def _report_tag_cache_limit(folder: Path, settings: DnsSettings) -> None:
    """Warn on a host that 0.9.0 exempted from `dns_config.tag_cache_max_age`, because it had the cache before."""
    has_default_limit = settings.use_cache and settings.tag_cache_max_age_s == DnsSettings().tag_cache_max_age_s
    with suppress(OSError):
        if has_default_limit and (folder / "discovery-origin").read_bytes() == b"earlier release\n":
            _LOG.warning(
                "without a server, lookups by tag now work for only %g s; "
                "if your tags never move, set dns_config.tag_cache_max_age to a longer time, such as 336h",
                settings.tag_cache_max_age_s,
            )


# ---- service records


class _RecordedPorts(msgspec.Struct, frozen=True, kw_only=True):
    """The part of a service record with which 0.7.0 described the instances."""

    ports: tuple[int, ...] = ()


_RECORDS: Final[Codec[ServiceRecord]] = Codec(ServiceRecord)
_RECORDED_PORTS: Final[Codec[_RecordedPorts]] = Codec(_RecordedPorts)


def _give_records_instances(inputs: Journal) -> None:
    """Give each sidecar port in a record of 0.7.0 an instance. Only the latest one's name and labels are known."""
    try:
        values = inputs.read()
    except OSError, ProtocolError:
        return  # the agent deletes a file that it cannot read
    changed: dict[bytes, bytes] = {}
    for key in (key for key in values if key.startswith(b"service ")):
        with suppress(ProtocolError):  # the agent ignores such an entry
            record, ports = _RECORDS.decode(values[key]), _RECORDED_PORTS.decode(values[key]).ports
            if ports and not record.instances:
                latest = instance_behind(record.sidecar)
                instances = tuple(latest if port == latest.port else InstanceRecord(port=port) for port in ports)
                changed[key] = encode(replace(record, instances=instances))
    if changed and not inputs.append(changed):
        inputs.rewrite(values | changed)


# ---- registrations


class _GatewayMark(msgspec.Struct, frozen=True, kw_only=True):
    """The part of a service's file that the releases without mesh gateways did not write."""

    runs_mesh_gateways: bool = False


def _leave_mesh_gateways_unmanaged(folder: Path) -> None:
    """Set `managed_gateway = false` on a mesh gateway that Mesh has never run, so that an upgrade opens no WAN port."""
    marks = dict(_read_all(folder / "services", _GatewayMark))
    for path, stored in _read_all(folder / "services", StoredService):
        if stored.service.kind == MESH_GATEWAY_KIND and not marks[path].runs_mesh_gateways:
            proxy = stored.service.proxy or Proxy()
            proxy = replace(proxy, config={"managed_gateway": False, **proxy.config})
            _write(path, replace(stored, service=replace(stored.service, proxy=proxy), runs_mesh_gateways=True))


def _match_sidecars_to_parents(folder: Path) -> None:
    """Give each sidecar its parent's named ports, and drop its listening check if the parent has no port.

    A new registration does both. Releases up to 0.6.0 gave every sidecar that check.
    """
    services = dict(_read_all(folder / "services", StoredService))
    parents: dict[str, Service] = {fold(stored.service.service_id): stored.service for stored in services.values()}
    for path, stored in services.items():
        if (parent := parents.get(fold(stored.sidecar_of))) is None:
            continue
        sidecar = stored.service
        if parent.ports and sidecar.proxy is not None:
            sidecar = replace(sidecar, proxy=with_parent_ports(sidecar.proxy, parent))
        checks = tuple(check for check in stored.checks if not probes_absent_listener(check, sidecar, parent))
        if (sidecar, checks) != (stored.service, stored.checks):
            _write(path, replace(stored, service=sidecar, checks=checks))


# Consul's keys that open no port, and need no further permission. Only a new registration is authorized for others.
_PLAIN_KEYS: Final = (
    "balance_inbound_connections", "connect_timeout_ms", "local_connect_timeout_ms", "local_idle_timeout_ms",
    "local_request_timeout_ms", "max_inbound_connections", "max_request_headers_kb", "protocol",
)  # fmt: skip


def _respell_config_keys(folder: Path) -> None:
    """Put the keys of each proxy's `Config` in lower case. Up to 0.9.0, they had no effect in another."""
    for path, stored in _read_all(folder / "services", StoredService):
        if (proxy := stored.service.proxy) is None:
            continue
        config = respelled(proxy.config, lambda key: key.lower() if key.lower() in _PLAIN_KEYS else key)
        upstreams = tuple(replace(one, config=_respelled_upstream(one.config)) for one in proxy.upstreams)
        if (config, upstreams) != (proxy.config, proxy.upstreams):
            service = replace(stored.service, proxy=replace(proxy, config=config, upstreams=upstreams))
            _write(path, replace(stored, service=service))


def _respelled_upstream(config: dict[str, object]) -> dict[str, object]:
    overrides = {key: value for key, value in config.items() if key.lower().startswith("envoy_")}
    return respelled_upstream({key: value for key, value in config.items() if key not in overrides}) | overrides


def _rename_reserved_checks(folder: Path) -> None:
    """Rename the checks that have a reserved ID. Without such a check, an unhealthy service could look healthy."""
    for path, stored in _read_all(folder / "services", StoredService):
        if (checks := tuple(map(_with_free_id, stored.checks))) != stored.checks:
            _write(path, replace(stored, checks=checks))
    for path, check in _read_all(folder / "checks", StoredCheck):
        if (definition := _with_free_id(check.definition)) != check.definition:
            new_path = LocalFiles(folder).check(fold(definition.check_id), None).path
            _write(new_path, replace(check, definition=definition))
            path.unlink()
            sync_folder(path.parent)


def _with_free_id(check: CheckDefinition) -> CheckDefinition:
    maintenance_id = SERVICE_MAINTENANCE_PREFIX + check.service_id if check.service_id else NODE_MAINTENANCE_ID
    is_maintenance = check.type == "maintenance" and fold(check.check_id) == fold(maintenance_id)
    if is_maintenance or not is_reserved_id(check.check_id):
        return check
    renamed = replace(check, check_id=RENAMED_PREFIX + check.check_id)
    _LOG.warning("the stored check %s was renamed to %s because its ID is reserved", check.check_id, renamed.check_id)
    return renamed


class _ResultCause(msgspec.Struct, frozen=True, kw_only=True):
    """The part of a check's result that releases up to 0.9.0 did not write."""

    cause: str | None = None


def _give_results_causes(folder: Path) -> None:
    """Give each stored result without a cause the one in its output."""
    without_cause = {path for path, result in _read_all(folder / "checks/state", _ResultCause) if result.cause is None}
    for path, result in _read_all(folder / "checks/state", StoredResult) if without_cause else ():
        if path in without_cause and (cause := cause_in(result.output)):
            _write(path, replace(result, cause=cause))


def _read_all[StoredT](folder: Path, shape: type[StoredT]) -> Iterator[tuple[Path, StoredT]]:
    """Yield the valid files of a folder. The agent reports the others when it restores the registrations."""
    decoder = msgspec.json.Decoder(shape)
    for path in sorted(folder.glob("*.json")):
        with path.open("rb") as file:
            data = file.read(FILE_BYTES_MAX)
        try:
            stored = decoder.decode(data)
        except msgspec.DecodeError, ValueError, RecursionError:  # ValueError: not UTF-8
            continue
        yield path, stored


def _write(path: Path, stored: StoredService | StoredCheck | StoredResult) -> None:
    replace_file(path, msgspec.json.encode(stored))
    sync_folder(path.parent)
