"""The agent's files of every release are migrated at its start, and the previous release still reads them."""

import json
import logging
import tarfile

import msgspec
import pytest
from msgspec.structs import replace

from agent.cluster.state.stored_inputs import FILE, StoredInputs, journal_owner
from agent.common.config import AgentConfig
from agent.common.definitions import ServiceDefinition, check_definition, service_definition
from agent.host.services.local_files import LocalFiles, StoredService
from agent.host.services.local_state import LocalState
from agent.host.services.records import ServiceRecords
from agent.host.sidecars.rule_index import RuleIndex
from agent.migrations.data_dir import migrate_data_dir
from agent.system.journal import Journal
from agent.system.runtime import Runtime
from mesh.dns.settings import DnsSettings
from mesh.model.catalog import Proxy, Service, Upstream
from mesh.model.check import SIDECAR_LISTENING_NAME, CheckDefinition
from mesh.proxyconfig.gateways.gateway_settings import is_managed
from mesh.wire import encode
from tests.tools.record_release import RELEASED, RELEASES, run_in_release

NODE = "host1"
SIDECAR = {"Connect": {"SidecarService": {}}}
GATEWAY = ServiceDefinition(Service("wan", "wan", "mesh-gateway", port=8443))

READ_FILES = """
import json, pathlib, trio
from agent.cluster.state.stored_inputs import StoredInputs
from agent.host.services.local_state import LocalState
from agent.host.services.records import ServiceRecords
from agent.host.sidecars.rule_index import RuleIndex
from agent.system.journal import Journal
from agent.system.runtime import Runtime
from mesh.proxyconfig.gateways.gateway_settings import is_managed
async def main(folder, owner):
    state = LocalState("host1", Runtime(), data_dir=folder)
    stored = StoredInputs(journal=Journal(folder / "service-records", owner))
    await state.restore()
    await stored.load()
    (records := ServiceRecords(stored, float)).load()
    print(json.dumps({{
        "services": [service.service_id for service in state.services()],
        "ports": sorted(records.ports()),
        "runs_gateway": is_managed(state.service("wan")),
        "trusts_inputs": RuleIndex(folder / "rule-index").is_stored,
    }}))
trio.run(main, pathlib.Path({!r}), {!r})
"""


def migrate(folder, node_id="id", **settings):
    """Migrate twice, as after a crash just before `format` was written."""
    config = AgentConfig(node_name=NODE, data_dir=str(folder), **settings)
    contents = []
    for _ in range(2):
        (folder / "format").unlink(missing_ok=True)
        migrate_data_dir(config, node_id)
        contents.append(files_in(folder))
    assert contents[0] == contents[1]


def files_in(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def journal(folder, node_id="id"):
    return Journal(folder / FILE, journal_owner(node_id, NODE, "dc1"))


async def restored(folder):
    state = LocalState(NODE, Runtime(), data_dir=folder)
    await state.restore()
    return state


async def loaded_records(folder, node_id="id"):
    stored = StoredInputs(journal=journal(folder, node_id))
    await stored.load()
    records = ServiceRecords(stored, float)
    records.load()
    return records


def recorded_data_dir(release, folder):
    """Return the data directory of a release's client, and its node ID."""
    with tarfile.open(RELEASED / release / f"{NODE}.tar.xz") as archive:
        archive.extractall(folder, [member for member in archive if member.isfile()], filter="data")
    data_dir = folder / "var/lib/mesh"
    return data_dir, (data_dir / "node-id").read_text().strip()


@pytest.mark.parametrize("release", [path.parent.name for path in sorted(RELEASED.glob(f"*/{NODE}.tar.xz"))])
async def test_a_recorded_host_keeps_its_registrations_and_the_ports_of_its_records(tmp_path, release):
    folder, node_id = recorded_data_dir(release, tmp_path)
    services = {json.loads(path.read_bytes())["service"]["service_id"] for path in (folder / "services").iterdir()}
    values = journal(folder, node_id).read() if (folder / FILE).exists() else {}
    records = [msgspec.msgpack.decode(value) for key, value in values.items() if key.startswith(b"service ")]
    migrate(folder, node_id)
    assert {service.service_id for service in (await restored(folder)).services()} == services
    ports = {port for one in records for port in one["ports"] or (instance["port"] for instance in one["instances"])}
    assert (await loaded_records(folder, node_id)).ports() - {0} == ports - {0}
    assert RuleIndex(folder / "rule-index").is_stored
    assert not (folder / "proxy-configs").exists()


def test_the_files_of_the_previous_release_need_no_step(tmp_path):
    """It writes them again after a rollback, which leaves `format` as it is."""
    folder, node_id = recorded_data_dir(RELEASES[-1], tmp_path)
    before = files_in(folder)
    migrate(folder, node_id)
    assert files_in(folder) == before | {folder / "format": b"1\n"}


@pytest.mark.slow
async def test_the_previous_release_reads_the_files_after_a_rollback(tmp_path):
    folder, node_id = recorded_data_dir(RELEASES[-1], tmp_path)
    migrate(folder, node_id)
    state, records = await restored(folder), await loaded_records(folder, node_id)
    await state.add_service(GATEWAY)
    rewritten = {f"service {name}".encode(): encode(one) for name, one in records.by_name.items()}
    journal(folder, node_id).rewrite(rewritten)
    output = run_in_release(RELEASES[-1], READ_FILES.format(str(folder), journal_owner(node_id, NODE, "dc1")))
    assert json.loads(output) == {
        "services": [service.service_id for service in state.services()],
        "ports": sorted(records.ports()),
        "runs_gateway": True,
        "trusts_inputs": True,
    }


@pytest.mark.parametrize(("content", "keeps_inputs"), [(b" 007\n", True), (b"+007\n", False), (b"0007\n", False)])
def test_stored_inputs_are_deleted_if_a_release_without_them_has_received_rules(tmp_path, content, keeps_inputs):
    journal(tmp_path).rewrite({b"a rule": b"allow"})
    (tmp_path / "rule-index").write_bytes(content)
    migrate(tmp_path)
    assert ((tmp_path / FILE).exists(), int((tmp_path / "rule-index").read_bytes())) == (keeps_inputs, 7)


@pytest.mark.parametrize(("stored", "cause"), [({}, "not_ready"), ({"cause": ""}, ""), ({"output": "busy"}, "")])
async def test_a_stored_result_without_a_cause_gets_the_one_in_its_output(tmp_path, stored, cause):
    state = await restored(tmp_path)
    await state.add_check(check_definition({"Name": "pod", "TTL": "1h"}))
    (tmp_path / "format").write_text("1\n")
    result = {"check_id": "pod", "status": "critical", "output": "The pod is not ready, or is terminating"}
    path = LocalFiles(tmp_path).result("pod", None).path
    path.parent.mkdir(exist_ok=True)
    path.write_text(json.dumps(result | stored | {"expires_at_s": Runtime().unix_time_s() + 600}))
    migrate(tmp_path)
    check = (await restored(tmp_path)).check("pod")
    assert (check.output, check.cause) == ((result | stored)["output"], cause)


def test_damaged_files_are_left_to_the_components_that_report_them(tmp_path):
    for name in (FILE, "rule-index", "services/a.json", "checks/a.json"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_bytes(b"\xff{")
    before = files_in(tmp_path)
    migrate(tmp_path)
    assert files_in(tmp_path) == before | {tmp_path / "format": b"1\n"}
    assert not RuleIndex(tmp_path / "rule-index").is_stored


async def test_a_mesh_gateway_that_mesh_has_never_run_is_not_run_until_it_is_registered_again(tmp_path):
    await (await restored(tmp_path)).add_service(GATEWAY)
    (path,) = (tmp_path / "services").iterdir()
    path.write_text(path.read_text().replace(',"runs_mesh_gateways":true', ""))
    migrate(tmp_path)
    state = await restored(tmp_path)
    assert not is_managed(state.service("wan"))

    await state.add_service(GATEWAY)
    migrate(tmp_path)
    assert is_managed((await restored(tmp_path)).service("wan"))


async def test_the_sidecar_of_a_service_without_a_port_loses_its_listening_check(tmp_path):
    state = await restored(tmp_path)
    await state.add_service(service_definition({"Name": "job", **SIDECAR}))
    sidecar, files = state.service("job-sidecar-proxy"), LocalFiles(tmp_path)
    probe = {"TCP": "127.0.0.1:21000", "Interval": "10s"}
    listening = check_definition({"ID": "service:job-sidecar-proxy:1", "Name": SIDECAR_LISTENING_NAME, **probe})
    stored = StoredService(sidecar, (listening, state.definition("service:job-sidecar-proxy:2")), "job")
    await files.apply([files.service(sidecar.service_id, stored)])
    migrate(tmp_path)
    assert [check.check_id for check in (await restored(tmp_path)).checks()] == ["service:job-sidecar-proxy:2"]


async def test_a_sidecar_gets_the_named_ports_of_its_parent(tmp_path):
    state, ports = await restored(tmp_path), [{"Name": "http", "Port": 80}, {"Name": "grpc", "Port": 81}]
    await state.add_service(service_definition({"Name": "api", "Ports": ports, **SIDECAR}))
    sidecar, files = state.service("api-sidecar-proxy"), LocalFiles(tmp_path)
    without_ports = replace(sidecar, proxy=replace(sidecar.proxy, local_service_ports=()))
    await files.apply([files.service(sidecar.service_id, StoredService(without_ports, (), "api"))])
    migrate(tmp_path)
    assert (await restored(tmp_path)).service(sidecar.service_id) == sidecar != without_ports


async def test_stored_checks_give_up_reserved_ids_for_good_and_maintenance_stays(tmp_path):
    state = await restored(tmp_path)
    taken = CheckDefinition("c", "_NODE_maintenance", "web", ttl_s=60.0, status="passing")
    await state.add_service(ServiceDefinition(Service("web", "web"), (taken,)))
    await state.add_check(CheckDefinition("c", "serfHealth", "web", ttl_s=60.0))
    await state.add_check(CheckDefinition("c", "_service_maintenance:web", "web", status="critical"))
    migrate(tmp_path)
    state = await restored(tmp_path)
    ids = [check.check_id for check in state.checks()]
    assert ids == ["_service_maintenance:web", "renamed:_NODE_maintenance", "renamed:serfHealth"]
    await state.remove_check("renamed:serfHealth")
    assert len((await restored(tmp_path)).checks()) == 2


@pytest.mark.parametrize(
    ("marker", "limit", "warns"),
    [
        ("earlier release\n", {}, True),
        ("earlier release\n", {"tag_cache_max_age_s": 3600.0}, False),
        ("current\n", {}, False),
    ],
)
def test_a_host_that_loses_its_unlimited_lookups_by_tag_logs_a_warning(tmp_path, caplog, marker, limit, warns):
    (tmp_path / "discovery-origin").write_text(marker)
    with caplog.at_level(logging.WARNING):
        migrate(tmp_path, dns=DnsSettings(use_cache=True, **limit))
    assert ("set dns_config.tag_cache_max_age" in caplog.text) == warns


async def test_stored_keys_in_another_letter_case_take_effect_unless_they_need_a_permission(tmp_path):
    guarded = {"Bind_Port": 22, "Network_Namespace": "other", "Envoy_Public_Listener_JSON": "{}"}
    upstream = Upstream("db", local_bind_port=9191, config={"PROTOCOL": "http", "Envoy_Listener_JSON": "{}"})
    proxy = Proxy("web", config={"Protocol": "http", **guarded}, upstreams=(upstream,))
    state = LocalState(NODE, Runtime(), data_dir=tmp_path)
    await state.add_service(ServiceDefinition(Service("proxy", "proxy", "connect-proxy", port=21000, proxy=proxy)))
    migrate(tmp_path)
    migrated = (await restored(tmp_path)).service("proxy").proxy
    assert migrated.config == {"protocol": "http", **guarded}
    assert migrated.upstreams[0].config == {"protocol": "http", "Envoy_Listener_JSON": "{}"}
