from copy import copy
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio
import trio.testing
from msgspec.structs import replace

from agent.common.definitions import check_definition, service_definition
from agent.host.checks.runner import CheckRunner
from agent.host.services.local_state import LocalState
from agent.host.services.synchronizer import RETRY_S_MAX, WRITTEN_S_MAX, Synchronizer, cluster_scale
from agent.host.services.tag_overrides import TagOverrides
from agent.system.runtime import Runtime
from mesh.errors import NoLeader, PermissionDenied, TooNew, Unreachable
from mesh.model.catalog import Node, Service
from mesh.model.check import SERF_HEALTH_ID, SERF_HEALTH_NAME, Check
from mesh.model.command import Command, CommandResult, Deregister, Register, Rejected
from mesh.model.query import GetNodeServices, ListNodeChecks, ReadOptions
from tests.support.state.state_backend import MemoryBackend

Clock = trio.testing.MockClock

NODE = Node("node-1", "10.0.0.1", node_id="adf4238a-882b-9ddc-4a9d-5b6758e4159e", datacenter="dc1", meta={"rack": "1"})
SIDECAR = {"Connect": {"SidecarService": {}}}
WEB = {"Name": "web", "ID": "web-1", "Port": 80, "Check": {"TTL": "30s"}}


class Agent:
    """A local state beside a catalog, with the loop between them."""

    def __init__(self, nodes: int = 1) -> None:
        self.runtime = Runtime(seed=3)
        self.state = LocalState("node-1", self.runtime)
        self.backend = MemoryBackend()
        self.nodes = nodes
        self.node = NODE
        self.synchronizer = Synchronizer(
            self.state, self.backend, self.runtime, node=lambda: self.node, cluster_size=lambda: self.nodes
        )

    async def services(self) -> dict[str, Service]:
        failure, self.backend.failure = self.backend.failure, None
        result = await self.backend.read(GetNodeServices("node-1"), ReadOptions())
        self.backend.failure = failure
        return {service.service_id: service for service in result.value.services} if result.value else {}

    async def checks(self) -> dict[str, Check]:
        result = await self.backend.read(ListNodeChecks("node-1"), ReadOptions())
        return {check.check_id: check for check in result.value}


@pytest.fixture
async def agent(nursery: trio.Nursery) -> Agent:
    made = Agent()
    await nursery.start(made.synchronizer.run)
    await trio.testing.wait_all_tasks_blocked()
    return made


async def test_the_node_is_registered_as_it_describes_itself(agent: Agent, autojump_clock: Clock) -> None:
    result = await agent.backend.read(GetNodeServices("node-1"), ReadOptions())
    assert result.value is not None
    assert replace(result.value.node, create_index=0, modify_index=0) == NODE
    agent.node = replace(NODE, meta={"rack": "2"})
    agent.synchronizer.node_changed()
    await trio.testing.wait_all_tasks_blocked()
    result = await agent.backend.read(GetNodeServices("node-1"), ReadOptions())
    assert result.value is not None
    assert result.value.node.meta == {"rack": "2"}


@pytest.mark.parametrize("node_id", [NODE.node_id, "11111111-1111-1111-1111-111111111111"])
@pytest.mark.parametrize("end", ["moved", "failed"])
async def test_nothing_is_written_while_the_name_is_alive_at_another_address(nursery, autojump_clock, node_id, end):
    agent, holder = Agent(), replace(NODE, address="10.0.0.9", node_id=node_id)
    alive = Check("node-1", SERF_HEALTH_ID, SERF_HEALTH_NAME, "passing")
    await agent.backend.apply(Register(holder, Service("db", "db"), (alive,)))
    await agent.state.add_service(service_definition(WEB))
    await nursery.start(agent.synchronizer.run)
    await trio.sleep(600)
    assert (list(await agent.services()), agent.synchronizer.rival_address) == (["db"], "10.0.0.9")

    failed = Register(holder, checks=(replace(alive, status="critical"),))
    await agent.backend.apply(failed if end == "failed" else Register(replace(holder, address=NODE.address)))
    await trio.sleep(3)
    assert ("web-1" in await agent.services(), agent.synchronizer.rival_address) == (True, "")


@pytest.mark.parametrize(
    ("own", "listed"),
    [("FD00:0::1", "fd00::1"), ("::ffff:10.0.0.1", "10.0.0.1"), ("fe80::1%eth0", "fe80::1"), ("10.0.0.1", "db.test")],
)
async def test_another_spelling_of_the_own_address_is_no_rival(nursery, autojump_clock, own, listed):
    agent = Agent()
    agent.node = replace(NODE, address=own)
    alive = Check("node-1", SERF_HEALTH_ID, SERF_HEALTH_NAME, "passing")
    await agent.backend.apply(Register(replace(NODE, address=listed), checks=(alive,)))
    await agent.state.add_service(service_definition(WEB))
    await nursery.start(agent.synchronizer.run)
    await trio.sleep(1)
    assert list(await agent.services()) == ["web-1"]


async def test_a_change_reaches_the_catalog_immediately_without_a_read(agent: Agent, autojump_clock: Clock) -> None:
    reads = len(agent.backend.options)
    started = trio.current_time()
    await agent.state.add_service(service_definition({**WEB, "Connect": {"SidecarService": {}}}))
    await trio.testing.wait_all_tasks_blocked()
    assert len(agent.backend.options) == reads
    assert set(await agent.services()) == {"web-1", "web-1-sidecar-proxy"}
    assert len(await agent.checks()) == 3
    agent.state.update_check("service:web-1", status="passing", output="ok")
    await trio.testing.wait_all_tasks_blocked()
    assert (await agent.checks())["service:web-1"].status == "passing"
    await agent.state.remove_service("web-1")
    await trio.testing.wait_all_tasks_blocked()
    assert (await agent.services(), await agent.checks()) == ({}, {})
    assert trio.current_time() == started


async def test_a_service_and_its_checks_are_one_command(agent: Agent, autojump_clock: Clock) -> None:
    agent.backend.commands.clear()
    await agent.state.add_service(service_definition(WEB))
    await trio.testing.wait_all_tasks_blocked()
    (command,) = agent.backend.commands
    assert isinstance(command, Register)
    assert [check.check_id for check in command.checks] == ["service:web-1"]


async def test_a_restarting_agent_does_not_take_its_healthy_services_out(tmp_path: Path, autojump_clock: Clock) -> None:
    """A check that passed before the restart stays passing in the catalog until it has run again."""
    tcp = {"TCP": "127.0.0.1:1", "Interval": "30s", "CheckID": "tcp"}  # nobody listens: the first run will fail
    backend, runtime = MemoryBackend(), Runtime(seed=3)
    body = {"Name": "web", "Port": 80, "Checks": [tcp, {"TTL": "60s", "CheckID": "ttl"}], **SIDECAR}

    async def run_once(*, checks_run: bool, passing: bool) -> list[Check]:
        state = LocalState("node-1", runtime, data_dir=tmp_path, sidecar_ports=(1, 1))  # nobody listens there either
        await state.restore()
        await state.add_service(
            service_definition({"Name": "filed", "Check": {**tcp, "CheckID": "f"}}), source="config"
        )
        loop = Synchronizer(state, backend, runtime, node=lambda: NODE)
        runner = CheckRunner(state, backend, runtime, node_name="node-1")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(loop.run)
            if not state.service("web"):
                await state.add_service(service_definition(body))
            if passing:
                for check in state.checks():
                    state.update_check(check.check_id, status="passing", output="ok")
            await trio.sleep(1)
            if checks_run:
                nursery.start_soon(runner.run)
                await trio.sleep(30)
            result = await backend.read(ListNodeChecks("node-1"), ReadOptions())
            nursery.cancel_scope.cancel()
        return [check for check in result.value if check.check_id != "ttl"]

    assert {check.status for check in await run_once(checks_run=False, passing=True)} == {"passing"}
    commands = len(backend.commands)
    after = await run_once(checks_run=False, passing=False)
    assert {(check.check_id, check.status) for check in after} == {
        (check_id, "passing") for check_id in ("f", "tcp", "service:web-sidecar-proxy:1", "service:web-sidecar-proxy:2")
    }
    assert [command for command in backend.commands[commands:] if "tcp" in repr(command)] == []
    last = {check.check_id: check.status for check in await run_once(checks_run=True, passing=False)}
    assert last == dict.fromkeys(last, "critical")


async def test_the_next_full_sync_reverts_changes_by_others(agent: Agent, autojump_clock: Clock) -> None:
    await agent.state.add_service(service_definition(WEB))
    await trio.testing.wait_all_tasks_blocked()
    await agent.backend.apply(Deregister("node-1", service_id="web-1"))
    await agent.backend.apply(Register(NODE, Service("stray", "stray")))
    await agent.backend.apply(Register(NODE, Service("consul", "consul")))
    await agent.backend.apply(Register(NODE, None, (Check("node-1", SERF_HEALTH_ID, SERF_HEALTH_NAME, "passing"),)))
    await trio.sleep(121)
    assert set(await agent.services()) == {"web-1", "consul"}
    assert set(await agent.checks()) == {"service:web-1", SERF_HEALTH_ID}


async def test_full_syncs_without_a_difference_write_nothing(agent: Agent, autojump_clock: Clock) -> None:
    await agent.state.add_service(service_definition(WEB))
    await trio.testing.wait_all_tasks_blocked()
    agent.backend.commands.clear()
    reads = len(agent.backend.options)
    await trio.sleep(600)
    assert agent.backend.commands == []
    assert 2 * 5 <= len(agent.backend.options) - reads <= 2 * 11


async def test_a_node_row_overwritten_at_startup_is_corrected_within_seconds(
    agent: Agent, autojump_clock: Clock
) -> None:
    await agent.backend.apply(Register(replace(NODE, meta={})))
    await trio.sleep(11)
    result = await agent.backend.read(GetNodeServices("node-1"), ReadOptions())
    assert result.value is not None
    assert result.value.node.meta == NODE.meta


async def test_a_failed_sync_is_retried_with_growing_pauses_and_then_catches_up(
    agent: Agent, autojump_clock: Clock
) -> None:
    agent.backend.failure = NoLeader("no leader")
    await agent.state.add_service(service_definition(WEB))
    await trio.sleep(300)
    assert agent.synchronizer.failures >= 300 / RETRY_S_MAX
    assert agent.synchronizer.failures <= 60
    assert await agent.services() == {}
    agent.backend.failure = None
    await trio.sleep(RETRY_S_MAX)
    assert set(await agent.services()) == {"web-1"}
    assert agent.synchronizer.failures == 0


async def test_a_server_that_appears_ends_the_pause_after_a_failure(agent: Agent, autojump_clock: Clock) -> None:
    agent.backend.failure = Unreachable("no server")
    await agent.state.add_service(service_definition(WEB))
    await trio.sleep(200)
    agent.backend.failure = None
    agent.synchronizer.server_appeared()
    await trio.sleep(3.01)
    assert set(await agent.services()) == {"web-1"}


async def test_the_first_output_of_an_initially_failing_check_is_synced_immediately(
    agent: Agent, autojump_clock: Clock
) -> None:
    await agent.state.add_check(check_definition({"Name": "c", "TTL": "10s"}))
    await trio.testing.wait_all_tasks_blocked()
    agent.state.update_check("c", status="critical", output="connection refused")
    await trio.testing.wait_all_tasks_blocked()
    assert (await agent.checks())["c"].output == "connection refused"


async def test_output_changes_are_deferred_and_status_changes_are_not(agent: Agent, autojump_clock: Clock) -> None:
    await agent.state.add_check(check_definition({"Name": "c", "TTL": "10s", "Status": "passing"}))
    await trio.testing.wait_all_tasks_blocked()
    agent.backend.commands.clear()
    for count in range(100):
        agent.state.update_check("c", status="passing", output=f"run {count}")
        await trio.sleep(1)
    assert agent.backend.commands == []
    agent.state.update_check("c", status="warning", output="hot")
    await trio.testing.wait_all_tasks_blocked()
    assert ((await agent.checks())["c"].status, (await agent.checks())["c"].output) == ("warning", "hot")
    agent.state.update_check("c", status="warning", output="still hot")
    await trio.sleep(149)
    assert (await agent.checks())["c"].output == "hot"
    await trio.sleep(302)
    assert (await agent.checks())["c"].output == "still hot"


async def test_tag_override_adopts_the_catalogs_tags_until_the_next_registration(
    agent: Agent, autojump_clock: Clock
) -> None:
    replica = {**WEB, "Tags": ["replica"], "EnableTagOverride": True}
    await agent.state.add_service(service_definition(replica))
    await agent.synchronizer.written()
    service = (await agent.services())["web-1"]
    await agent.backend.apply(Register(NODE, replace(service, tags=("theirs",), create_index=0, modify_index=0)))
    await trio.sleep(200)
    assert (await agent.services())["web-1"].tags == ("theirs",)
    assert [service.tags for service in agent.state.services()] == [("theirs",)]
    assert {check.service_tags for check in agent.state.checks()} == {("theirs",)}
    await agent.state.add_service(service_definition({**replica, "Tags": ["primary"]}))
    await agent.synchronizer.written()
    assert (await agent.services())["web-1"].tags == ("primary",)
    await trio.sleep(200)
    assert (await agent.services())["web-1"].tags == ("primary",)


@pytest.mark.parametrize("own_tags", [(), ("edge",)])
async def test_a_sidecar_follows_an_overridden_tag_without_delay(agent, nursery, autojump_clock, own_tags):
    overrides = TagOverrides(agent.state, agent.backend, agent.synchronizer.tags_changed)
    nursery.start_soon(overrides.run, agent.runtime.random_source("tags"))
    sidecar = {"Connect": {"SidecarService": {"Tags": list(own_tags)}}}
    for _ in range(2):  # the watch ends with the last such service, and begins again
        await agent.state.add_service(service_definition({**WEB, "EnableTagOverride": True, **sidecar}))
        await trio.sleep(20)
        for tags in (("master",), ("slave",), (), ("master",)):
            service = (await agent.services())["web-1"]
            await agent.backend.apply(Register(NODE, replace(service, tags=tags, create_index=0, modify_index=0)))
            await trio.sleep(0.5)
            assert (await agent.services())["web-1-sidecar-proxy"].tags == (own_tags or tags)
        await agent.state.remove_service("web-1")
        await trio.sleep(20)


async def test_a_flush_waits_until_earlier_writes_are_in_the_catalog(agent: Agent, autojump_clock: Clock) -> None:
    async def register(number: int) -> None:
        await agent.state.add_service(service_definition({"Name": f"s{number}", "Check": {"TTL": "30s"}}))
        await agent.synchronizer.written()
        assert f"s{number}" in await agent.services()
        agent.state.update_check(f"service:s{number}", status="passing", output="")
        await agent.synchronizer.written()
        assert (await agent.checks())[f"service:s{number}"].status == "passing"
        await agent.state.remove_service(f"s{number}")
        await agent.synchronizer.written()
        assert f"s{number}" not in await agent.services()

    async with trio.open_nursery() as nursery:
        for number in range(20):
            nursery.start_soon(register, number)
    assert trio.current_time() == 0.0


async def test_a_wait_for_the_catalog_lasts_through_failed_syncs(agent, autojump_clock):
    agent.backend.failure = NoLeader("no leader")
    await agent.state.add_service(service_definition(WEB))
    with pytest.raises(trio.TooSlowError), trio.fail_after(60):
        await agent.synchronizer.synced()
    agent.backend.failure = None
    await agent.synchronizer.synced()
    assert set(await agent.services()) == {"web-1"}


async def test_a_flush_does_not_wait_long_for_unreachable_servers_and_notices_their_return(
    agent: Agent, autojump_clock: Clock
) -> None:
    agent.backend.failure = NoLeader("no leader")
    await agent.state.add_service(service_definition(WEB))
    with trio.fail_after(WRITTEN_S_MAX):
        await agent.synchronizer.written()
    await trio.sleep(100)
    agent.backend.failure = None
    agent.state.update_check("service:web-1", status="passing", output="")
    started = trio.current_time()
    await agent.synchronizer.written()
    assert trio.current_time() == started
    assert (await agent.checks())["service:web-1"].status == "passing"


@pytest.mark.parametrize("is_raised", [False, True])  # by the state machine, or while a server cannot apply it
async def test_a_denied_registration_is_retried_only_by_a_full_sync_and_blocks_nothing(
    is_raised: bool, autojump_clock: Clock, caplog: pytest.LogCaptureFixture
) -> None:
    class Refusing(MemoryBackend):
        async def apply(self, command: Command) -> CommandResult:
            result = await super().apply(command)
            if isinstance(command, Register) and command.service and command.service.service == "bad":
                if is_raised:
                    raise TooNew("it is bad")
                return Rejected(result.index, "it is bad")
            return result

    made = Agent()
    made.backend = Refusing()
    loop = Synchronizer(made.state, made.backend, made.runtime, node=lambda: NODE)
    async with trio.open_nursery() as nursery:
        await nursery.start(loop.run)
        await made.state.add_service(service_definition({"Name": "bad"}))
        await made.state.add_service(service_definition({"Name": "good"}))
        await trio.sleep(10)
        assert "good" in await made.services()
        bad = [command for command in made.backend.commands if "bad" in repr(command)]
        nursery.cancel_scope.cancel()
    assert len(bad) == 1
    assert "rejected a registration of this agent: it is bad" in caplog.text


async def test_a_new_service_is_synced_with_its_token_soon_after_that_is_authorized(
    autojump_clock: Clock, caplog: pytest.LogCaptureFixture
) -> None:
    class Judging(MemoryBackend):
        """Lets agents add no service by themselves, and those with the token once it may."""

        token: str | None = None
        is_granted = False

        def on_behalf(self, token: str) -> Judging:
            found = copy(self)
            found.token = token
            return found

        async def apply(self, command: Command) -> CommandResult:
            if isinstance(command, Register) and command.service and not (Judging.is_granted and self.token == "t"):
                raise PermissionDenied(f"no right for token {self.token}")
            return await super().apply(command)

    made = Agent()
    made.backend = Judging()
    loop = Synchronizer(made.state, made.backend, made.runtime, node=lambda: NODE)
    async with trio.open_nursery() as nursery:
        await nursery.start(loop.run)
        body = {"Name": "web", "Check": {"CheckID": "c", "TTL": "1h", "Status": "passing"}}
        await made.state.add_service(service_definition(body), token="t")
        await trio.sleep(20)
        assert await made.services() == {}
        made.state.update_check("c", status="critical", output="")
        await trio.sleep(1)
        Judging.is_granted = True
        await trio.sleep(5)
        assert "web" in await made.services()
        nursery.cancel_scope.cancel()
    assert [record.getMessage() for record in caplog.records if record.levelname == "ERROR"] == [
        "service web is not in the catalog: no right for token t"
    ]


async def test_a_service_that_departs_during_its_registration_is_not_reported_as_denied(
    agent: Agent, autojump_clock: Clock, caplog
) -> None:
    apply, denied = agent.backend.apply, trio.Event()

    async def deny_after_departure(command: Command) -> CommandResult:
        if isinstance(command, Register) and command.service:
            if agent.state.service("job"):
                await agent.state.remove_service("job")
            denied.set()
            raise PermissionDenied("anonymous token lacks permission")
        return await apply(command)

    agent.backend.apply = deny_after_departure
    await agent.state.add_service(service_definition({"Name": "job"}), token="t")
    await denied.wait()
    await trio.sleep(60)
    assert "is not in the catalog" not in caplog.text


@pytest.mark.parametrize(("nodes", "scale"), [(1, 1), (128, 1), (129, 2), (256, 2), (257, 3), (8192, 7)])
def test_sync_intervals_grow_with_the_cluster(nodes: int, scale: int) -> None:
    assert cluster_scale(nodes) == scale


async def test_a_mesh_gateway_is_authorized_only_by_its_own_token(agent: Agent, autojump_clock: Clock) -> None:
    granted, apply = set(), agent.backend.apply

    def on_behalf(token: str) -> SimpleNamespace:
        async def apply_if_granted(command: Command) -> CommandResult:
            if token not in granted:
                raise PermissionDenied("no mesh:write")
            return await apply(command)

        return SimpleNamespace(apply=apply_if_granted)

    agent.backend.on_behalf = on_behalf
    body = {"Kind": "mesh-gateway", "Name": "wan", "Port": 8443}
    await agent.state.add_service(service_definition(body), token="t")
    await trio.sleep(1)
    assert not (await agent.services())["wan"].proxy.authorized
    granted.add("t")
    await trio.sleep(180)
    assert (await agent.services())["wan"].proxy.authorized
    granted.clear()
    await agent.state.add_service(service_definition(body | {"Port": 443}), token="t")
    await trio.sleep(180)
    assert (await agent.services())["wan"].proxy.authorized
