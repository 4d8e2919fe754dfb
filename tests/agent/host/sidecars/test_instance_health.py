"""The health that an agent gives to a sidecar's worker. All targets of checks are on loopback."""

from ipaddress import ip_network

import pytest
import trio
import trio.testing
from msgspec.structs import replace

from agent.common.definitions import check_definition, service_definition
from agent.host.checks.runner import CheckRunner
from agent.host.services.local_state import LocalState
from agent.host.services.owners import ProxyOwners
from agent.host.sidecars.external_proxies import ExternalProxies
from agent.host.sidecars.instance_health import FIRST_RESULTS_S, InstanceHealth
from agent.host.sidecars.observed_meta import ObservedMeta
from agent.system.runtime import Runtime
from mesh.model.check import maintenance_check
from mesh.proxy.sidecar_config import HoldConfig, InboundListener, SidecarConfig
from tests.support.agents.clusters import until
from tests.support.peers.check_targets import answer_with, listening
from tests.support.state.acl_states import authorizer_with
from tests.support.state.state_backend import MemoryBackend

PROXY = "db-sidecar-proxy"
CONFIG = SidecarConfig(PROXY, "db", "", "", "", "", "", (), inbound=InboundListener("", 21000, "", 5432))
ROLE = {"HTTP": "http://127.0.0.1:8008/primary", "Interval": "1s", "Header": {"Authorization": ["hunter2"]}}
PORT = {"TCP": "127.0.0.1:5432", "Interval": "1s"}
TTL = {"TTL": "1h"}


class Host:
    """A local state whose checks run only if a test starts `runner`."""

    def __init__(self, *, checks_use_agent_tls=False, **options):
        self.state = LocalState("n1", Runtime(seed=1), checks_use_agent_tls=checks_use_agent_tls)
        self.runner = CheckRunner(self.state, MemoryBackend(), Runtime(seed=1), node_name="n1", **options)
        owners = ProxyOwners(self.state, None)
        observed = ObservedMeta(self.state, ExternalProxies(owners))
        self.health = InstanceHealth(self.state, self.runner.confinement, owners, observed)

    async def register(self, *checks, sidecar=None, fields=None, **options):
        named = [{"CheckID": f"c{number}", **check} for number, check in enumerate(checks)]
        body = {"Name": "db", "Port": 5432, "Checks": named, "Connect": {"SidecarService": sidecar or {}}}
        await self.state.add_service(service_definition(body | (fields or {})), **options)
        self.health.add(PROXY)

    def report(self, check_id, status, **fields):
        self.state.update_check(check_id, status=status, output="", **fields)

    def changed(self):
        return {proxy_id for proxy_id in self.health.take_outdated() if self.health.refresh(proxy_id)}

    def own(self, config=CONFIG):
        self.changed()
        return self.health.added_to(config).own_health


@pytest.fixture
async def host():
    return Host()


@pytest.mark.parametrize(
    ("check", "status", "cause", "passes"),
    [
        (ROLE, "passing", "", True),
        (ROLE, "warning", "", True),
        (ROLE, "critical", "", False),
        (PORT, "critical", "", True),
        (TTL, "critical", "", False),
        (TTL, "critical", "starting", True),
        (TTL, "critical", "unhealthy_container", True),
        (TTL, "critical", "stopping", True),
        (TTL, "critical", "terminating", True),
        (TTL, "critical", "not_ready", False),
    ],
)
async def test_an_instance_passes_unless_its_rank_excludes_it(host, check, status, cause, passes):
    await host.register(check)
    host.report("c0", status, cause=cause)
    assert host.own().is_terminating == (cause == "terminating")
    assert host.own().passes == passes


async def test_an_application_that_has_deregistered_keeps_no_role(host):
    await host.register(TTL, fields={"Tags": ["primary", "v1"]})
    for cause, tags in (("starting", ("primary", "v1")), ("unregistered", ("v1",))):
        host.report("c0", "critical", cause=cause)
        assert host.changed() == {PROXY}
        assert host.own().tags == tags


@pytest.mark.parametrize("service_id", ["", "db", PROXY])
async def test_maintenance_outlasts_any_result_of_a_repeated_check(host, service_id):
    await host.register(ROLE | {"Status": "passing"})
    await host.state.add_check(maintenance_check(service_id, ""))
    own = host.own()
    assert (own.passes, own.others_pass) == (False, False)


async def test_a_warning_fails_an_instance_whose_weight_for_it_is_zero(host):
    await host.register(ROLE | {"Status": "warning"}, fields={"Weights": {"Passing": 1, "Warning": 0}})
    own = host.own()
    assert (own.passes, own.warning_passes, own.others_pass) == (False, False, True)


async def test_a_worker_gets_every_network_check_that_can_exclude_the_instance(host):
    await host.state.add_service(
        service_definition({"Name": "disk", "Port": 5432, "Check": {"CheckID": "far", **PORT}})
    )
    await host.state.add_check(check_definition({"ID": "node", "Name": "node", **ROLE}))
    await host.register(ROLE, PORT, {"AliasService": "disk"}, sidecar={"Check": {"CheckID": "extra", **ROLE}})
    own = host.own()
    assert [check.definition.check_id for check in own.checks] == ["c0", "extra", "far", "node"]
    assert (own.is_repeatable, own.others_pass) == (True, True)
    assert "hunter2" not in repr(own)
    for check_id in ("c0", "extra", "node", "far"):
        assert not host.own().passes
        host.report(check_id, "passing")
    assert host.own().passes
    await host.state.add_check(check_definition({"Name": "heartbeat", "ServiceID": "disk", **TTL}))
    assert not host.own().is_repeatable


async def test_only_a_change_of_the_verdict_its_inputs_or_the_labels_needs_a_push(host):
    await host.register(ROLE | {"Status": "passing"})
    config = host.health.added_to(CONFIG)
    host.state.update_check("c0", status="passing", output="at 12:00")
    host.report(f"service:{PROXY}:1", "passing")
    await host.state.add_service(service_definition({"Name": "other", "Check": TTL}))
    assert host.changed() == set()
    assert host.health.added_to(CONFIG) is config
    host.state.adopt_tags(PROXY, ("primary",))
    host.state.set_meta(PROXY, "zone", "a")
    assert host.changed() == {PROXY}
    assert (host.own().tags, host.own().metadata) == (("primary",), (("zone", "a"),))


async def test_a_deregistered_sidecar_passes_only_while_it_holds_calls(host):
    await host.register()
    assert host.own().passes
    await host.state.remove_service("db")
    assert not host.own().passes
    assert host.own(replace(CONFIG, hold=HoldConfig(began_at=0, requests_s=1, connections_s=1))).passes


async def test_a_restarted_agent_waits_briefly_for_the_checks_that_count(host, autojump_clock):
    await host.register(PORT, source="config")
    assert host.own().passes
    assert not host.health.awaits_checks()
    await host.register(PORT, ROLE, source="config")
    assert not host.own().is_proven
    assert host.health.awaits_checks()
    await trio.sleep(FIRST_RESULTS_S)
    assert not host.health.awaits_checks()
    host.report("c1", "passing")
    assert (host.own().is_proven, host.own().passes) == (True, True)


@pytest.mark.parametrize(("source", "networks"), [("api", ("127.9.0.0/16",)), ("config", ())])
async def test_a_worker_gets_the_forbidden_networks_of_a_check(source, networks):
    host = Host(forbidden_networks=[ip_network("127.9.0.0/16")])
    await host.register(ROLE, source=source)
    assert host.own().checks[0].forbidden_networks == networks


async def test_a_worker_loses_an_address_as_soon_as_another_service_has_it(nursery):
    is_enforced = True
    host = Host(acls_enforced=lambda: is_enforced)
    await nursery.start(host.runner.run)
    async with (
        listening(answer_with("200 OK")) as second,
        listening(answer_with("307 Temporary Redirect", b"", f"Location: http://{second}/")) as first,
    ):
        own_port, port = (int(address.rpartition(":")[2]) for address in (first, second))
        check = {"HTTP": f"http://{first}/", "Interval": "1h"}
        await host.register(check, fields={"Port": own_port}, authorizer=authorizer_with("service:write:db*"))
        assert host.own().checks[0].allowed == ()
        await until(lambda: host.own().passes)
    assert set(host.own().checks[0].allowed) == {("127.0.0.1", own_port), ("", port)}
    billing = {"Name": "billing", "Port": port, "Connect": {"SidecarService": {"Check": TTL}}}
    await host.state.add_service(service_definition(billing))
    assert host.own().checks[0].allowed == (("127.0.0.1", own_port),)
    is_enforced = False
    assert host.own().checks[0].allowed is None


@pytest.mark.parametrize("uses_agent_tls", [True, False])
@pytest.mark.parametrize(
    "check",
    [
        {"HTTP": "https://127.0.0.1:8008/"},
        {"TCP": "127.0.0.1:8008", "TCPUseTLS": True},
        {"GRPC": "127.0.0.1:8008", "GRPCUseTLS": True},
        {"H2PING": "127.0.0.1:8008"},
    ],
)
async def test_no_worker_repeats_a_check_that_presents_the_agents_certificate(check, uses_agent_tls):
    host = Host(checks_use_agent_tls=uses_agent_tls)
    await host.register(ROLE, check | {"Interval": "1s"})
    host.report("c1", "critical")
    own = host.own()
    assert [one.definition.check_id for one in own.checks] == (["c0"] if uses_agent_tls else ["c0", "c1"])
    assert own.is_repeatable == own.others_pass == (not uses_agent_tls)
