import select
import socket
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import pytest
import trio
import trio.testing

from agent.common.definitions import check_definition, service_definition
from agent.host.checks.runner import FIRST_RUN_S_MAX, OWN_LISTENER_S, CheckRunner
from agent.host.services.entries import Source
from agent.host.services.local_state import LocalState
from agent.system.checks.runs import STARTS_MAX
from agent.system.runtime import Runtime
from mesh.errors import NotFound, Refused, Unreachable
from mesh.model.catalog import Node, Service
from mesh.model.check import SERVICE_MAINTENANCE_NAME, SERVICE_MAINTENANCE_PREFIX, Check, CheckDefinition, CheckStatus
from mesh.model.command import Register
from mesh.workloads.lifecycle.health import STOPPING_OUTPUT
from tests.support.agents.processes import wait_until
from tests.support.host.deadlines import DEADLINE_S
from tests.support.host.loopback import free_ports
from tests.support.peers.check_targets import listening
from tests.support.state.state_backend import MemoryBackend


class Host:
    """A local state with its checks running."""

    def __init__(
        self, data_dir: Path | None = None, runtime: Runtime | None = None, script_sources: Sequence[Source] = ()
    ) -> None:
        self.runtime = runtime or Runtime(seed=7)
        self.state = LocalState("node-1", self.runtime, data_dir=data_dir, script_sources=script_sources)
        self.backend = MemoryBackend()
        self.served: set[str] = set()  # the sidecars for which workers accept connections
        self.runner = CheckRunner(
            self.state, self.backend, self.runtime, node_name="node-1", is_listening=self.served.__contains__
        )

    def status(self, check_id: str) -> str:
        check = self.state.check(check_id)
        return check.status if check else "gone"

    def output(self, check_id: str) -> str:
        check = self.state.check(check_id)
        return check.output if check else "gone"

    async def settled(self) -> None:
        await trio.testing.wait_all_tasks_blocked()


@pytest.fixture
async def host(nursery: trio.Nursery) -> Host:
    made = Host()
    await nursery.start(made.runner.run)
    return made


async def test_a_check_runs_soon_and_then_every_interval(host: Host, autojump_clock: trio.testing.MockClock) -> None:
    async with listening() as address:
        await host.state.add_check(check_definition({"Name": "c", "TCP": address, "Interval": "60s"}))
        assert host.status("c") == "critical"
        await trio.sleep(FIRST_RUN_S_MAX + 0.1)
        assert host.status("c") == "passing"
    await trio.sleep(121)
    assert host.status("c") == "critical"


async def test_a_service_that_starts_listening_late_passes_soon_and_is_then_checked_at_its_interval(
    host: Host, autojump_clock: trio.testing.MockClock
) -> None:
    connections: list[float] = []

    async def accept(stream: trio.SocketStream) -> None:
        connections.append(trio.current_time())
        await stream.aclose()

    (port,) = free_ports(1)
    await host.state.add_check(check_definition({"Name": "c", "TCP": f"127.0.0.1:{port}", "Interval": "30s"}))
    await trio.sleep(5)
    assert host.status("c") == "critical"
    listeners = await trio.open_tcp_listeners(port, host="127.0.0.1")
    async with trio.open_nursery() as nursery:
        await nursery.start(trio.serve_listeners, accept, listeners)
        await trio.sleep(1.1)
        assert host.status("c") == "passing"
        await trio.sleep(300)
        nursery.cancel_scope.cancel()
    assert 300 / 30 <= len(connections) <= 300 / 30 + 2


@pytest.mark.slow
@pytest.mark.parametrize(("interval_s", "instants"), [(5, range(16)), (1, [20 * 15])])
async def test_checks_keep_their_interval_and_only_slow_ones_run_together(
    host: Host, autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch, interval_s: int, instants
) -> None:
    runs: dict[str, list[float]] = {f"c-{number}": [] for number in range(20)}
    update_check = host.state.update_check

    def record(check_id, **result):
        runs[check_id].append(trio.current_time())
        update_check(check_id, **result)

    async with listening() as address:
        for name in runs:
            await host.state.add_check(check_definition({"Name": name, "TCP": address, "Interval": f"{interval_s}s"}))
        await trio.sleep(10.5)
        monkeypatch.setattr(host.state, "update_check", record)
        await trio.sleep(15)
    for times in runs.values():
        assert [later - times[0] for later in times] == pytest.approx(list(range(0, 15, interval_s)))
    assert len({at for times in runs.values() for at in times}) in instants


async def test_thresholds_hold_a_status_until_enough_runs_agree(
    host: Host, autojump_clock: trio.testing.MockClock
) -> None:
    fields = {"Interval": "10s", "FailuresBeforeCritical": 3, "FailuresBeforeWarning": 2, "Status": "passing"}
    async with listening() as address:
        await host.state.add_check(check_definition({"Name": "c", "TCP": address, **fields}))
        await trio.sleep(15)
    seen: list[str] = []
    host.state.subscribe(lambda: seen.append(host.status("c")))
    await trio.sleep(60)
    assert seen[:2] == ["warning", "critical"]


async def test_a_changed_definition_replaces_the_old_one(host: Host, autojump_clock: trio.testing.MockClock) -> None:
    async with listening() as dead:
        pass
    await host.state.add_check(check_definition({"Name": "c", "TCP": dead, "Interval": "10s"}))
    await trio.sleep(30)
    async with listening() as address:
        await host.state.add_check(check_definition({"Name": "c", "TCP": address, "Interval": "10s"}))
        await trio.sleep(5)
        assert host.status("c") == "passing"
        await host.state.remove_check("c")
        await trio.sleep(30)
    assert host.state.checks() == ()


async def test_ttl_lapses_exactly_after_the_last_heartbeat(host: Host, autojump_clock: trio.testing.MockClock) -> None:
    await host.state.add_check(check_definition({"Name": "beat", "TTL": "100ms"}))
    await host.settled()
    for _ in range(3):
        await host.runner.heartbeat("beat", status="passing", output="fine")
        await trio.sleep(0.09)
        assert host.status("beat") == "passing"
    await trio.sleep(0.02)
    assert (host.status("beat"), host.output("beat")) == (
        "critical",
        "TTL expired (last output before timeout follows): fine",
    )
    await trio.sleep(60)
    assert host.output("beat").count("TTL expired") == 1
    await host.runner.heartbeat("beat", status="warning", output="back")
    assert (host.status("beat"), host.output("beat")) == ("warning", "back")
    await trio.sleep(0.11)
    assert host.status("beat") == "critical"


async def test_a_ttl_check_without_heartbeats_expires(host: Host, autojump_clock: trio.testing.MockClock) -> None:
    await host.state.add_check(check_definition({"Name": "beat", "TTL": "1s", "Status": "passing"}))
    await trio.sleep(1.01)
    assert (host.status("beat"), host.output("beat")) == ("critical", "TTL expired")


async def test_a_restored_ttl_result_lasts_only_for_its_remaining_time(
    tmp_path: Path, nursery: trio.Nursery, autojump_clock: trio.testing.MockClock
) -> None:
    class Wall(Runtime):
        wall_s = 1000.0

        def unix_time_s(self) -> float:
            return self.wall_s

    runtime = Wall(seed=1)
    first = Host(tmp_path, runtime)
    await first.state.add_check(check_definition({"Name": "beat", "TTL": "30s"}))
    await first.runner.heartbeat("beat", status="passing", output="alive")
    runtime.wall_s += 20
    second = Host(tmp_path, runtime)
    await second.state.restore()
    await nursery.start(second.runner.run)
    await trio.sleep(9.9)
    assert second.status("beat") == "passing"
    await trio.sleep(0.2)
    assert second.status("beat") == "critical"


async def test_a_long_note_is_cut_at_the_smaller_limit(host: Host) -> None:
    await host.state.add_check(check_definition({"Name": "beat", "TTL": "60s", "OutputMaxSize": 10}))
    await host.runner.heartbeat("beat", status="passing", output="x" * 100)
    assert host.output("beat") == "x" * 10 + " ... (captured 10 of 100 bytes)"


async def test_a_script_runs_only_if_the_configuration_allows_it(
    tmp_path: Path, nursery: trio.Nursery, mock_clock: trio.testing.MockClock
) -> None:
    script = check_definition({"Name": "disk", "Args": ["echo", "fine"], "Interval": "10s"})
    allowed = Host(tmp_path, script_sources=("api", "config"))
    await nursery.start(allowed.runner.run)
    await allowed.state.add_check(script)
    await allowed.settled()
    mock_clock.jump(FIRST_RUN_S_MAX)
    await trio.to_thread.run_sync(wait_until, lambda: allowed.output("disk"))  # a process takes real time
    assert (allowed.status("disk"), allowed.output("disk")) == ("passing", "fine\n")
    # The same data directory, with an agent that may no longer do so.
    strict = Host(tmp_path, script_sources=("config",))
    await strict.state.restore()
    await nursery.start(strict.runner.run)
    await strict.settled()
    assert strict.status("disk") == "critical"
    assert strict.output("disk").startswith("Scripts are disabled on this agent from remote calls")
    with pytest.raises(Refused, match="from remote calls; to enable, configure 'enable_script_checks' to true"):
        await strict.state.add_check(script)
    with pytest.raises(Refused):
        await strict.state.add_service(service_definition({"Name": "web", "Check": {"Args": ["x"], "Interval": "1s"}}))
    await strict.state.add_check(script, source="config")


async def test_only_a_known_ttl_check_takes_heartbeats(host: Host) -> None:
    await host.state.add_check(check_definition({"Name": "tcp", "TCP": "127.0.0.1:1", "Interval": "10s"}))
    with pytest.raises(NotFound, match='Unknown check ID "x"'):
        await host.runner.heartbeat("x", status="passing", output="")
    with pytest.raises(Refused, match='CheckID "tcp" does not have associated TTL'):
        await host.runner.heartbeat("tcp", status="passing", output="")


async def test_a_local_alias_follows_its_service_and_the_node_immediately(host: Host) -> None:
    await host.state.add_check(check_definition({"Name": "mirror", "AliasService": "web"}))
    await host.settled()
    assert host.status("mirror") == "critical"
    await host.state.add_service(service_definition({"Name": "web", "Check": {"TTL": "60s", "Status": "passing"}}))
    await host.settled()
    assert (host.status("mirror"), host.output("mirror")) == ("passing", "All checks passing.")
    await host.runner.heartbeat("service:web", status="warning", output="hot")
    await host.settled()
    assert host.status("mirror") == "warning"
    await host.runner.heartbeat("service:web", status="passing", output="")
    await host.state.add_check(check_definition({"Name": "disk", "TTL": "60s"}))
    await host.settled()
    assert host.status("mirror") == "critical"


async def test_a_sidecar_is_as_healthy_as_its_parent(host: Host) -> None:
    body = {"Name": "web", "Check": {"TTL": "60s", "Status": "passing"}, "Connect": {"SidecarService": {}}}
    await host.state.add_service(service_definition(body))
    await host.settled()
    assert host.status("service:web-sidecar-proxy:2") == "passing"
    await host.runner.heartbeat("service:web", status="critical", output="")
    await host.settled()
    assert host.status("service:web-sidecar-proxy:2") == "critical"


async def test_circular_aliases_report_the_status_of_the_other_checks(host: Host) -> None:
    await host.state.add_service(service_definition({"Name": "web"}))
    for name, target in (("a", {"AliasService": "web"}), ("b", {"AliasNode": "node-1"}), ("disk", {"TTL": "1h"})):
        await host.state.add_check(check_definition({"Name": name, **target}))
    for status in ("passing", "critical", "warning", "passing"):
        await host.runner.heartbeat("disk", status=status, output="so")
        with trio.fail_after(DEADLINE_S):
            await host.settled()  # they do not go on answering each other
        assert (host.status("a"), host.status("b")) == (status, status)
        assert len(host.output("a")) < 100


async def test_a_remote_alias_follows_the_catalog_and_outlives_its_servers(
    host: Host, autojump_clock: trio.testing.MockClock
) -> None:
    node = Node("node-2", "10.0.0.2")

    async def catalog(status: CheckStatus) -> None:
        check = Check("node-2", "c", "c", status, service_id="db")
        await host.backend.apply(Register(node, Service("db", "db"), (check,)))

    await catalog("passing")
    await host.state.add_check(check_definition({"Name": "mirror", "AliasNode": "node-2", "AliasService": "db"}))
    await trio.sleep(1)
    assert host.status("mirror") == "passing"
    await catalog("critical")
    await trio.sleep(1)
    assert host.status("mirror") == "critical"
    host.backend.failure = Unreachable("no server answers")
    await trio.sleep(100)
    assert host.status("mirror") == "critical"
    host.backend.failure = None
    await catalog("passing")
    await trio.sleep(100)
    assert host.status("mirror") == "passing"


async def test_a_service_critical_for_too_long_is_deregistered(
    host: Host, autojump_clock: trio.testing.MockClock
) -> None:
    check = {"TTL": "10s", "DeregisterCriticalServiceAfter": "90s"}
    await host.state.add_service(service_definition({"Name": "web", "Check": check}))
    await host.settled()
    await trio.sleep(80)
    await host.runner.heartbeat("service:web", status="passing", output="")
    await trio.sleep(99)  # critical again for 89 s
    assert host.state.service("web") is not None
    await trio.sleep(2)
    assert host.state.service("web") is None


@pytest.mark.parametrize(("is_served", "probes"), [(True, 2), (False, 12)])
async def test_a_sidecar_that_the_workers_serve_is_probed_once_a_minute(
    host: Host, autojump_clock: trio.testing.MockClock, is_served: bool, probes: int
) -> None:
    def count_probes() -> int:
        count = 0
        while select.select([listener], [], [], 0)[0]:
            listener.accept()[0].close()
            count += 1
        return count

    check_id = "service:web-sidecar-proxy:1"
    with socket.create_server(("127.0.0.1", 0)) as listener:
        sidecar = {"SidecarService": {"Port": listener.getsockname()[1]}}
        await host.state.add_service(service_definition({"Name": "web", "Port": 80, "Connect": sidecar}))
        host.served.update(["web-sidecar-proxy"] if is_served else [])
        await trio.sleep(OWN_LISTENER_S + 30.5)
        count_probes()
        await trio.sleep(2 * OWN_LISTENER_S)
        assert (host.status(check_id), count_probes()) == ("passing", probes)
    await trio.sleep(OWN_LISTENER_S + 1 if is_served else 11)  # the agent does not know of this, as of a firewall
    assert host.status(check_id) == "critical"


async def test_a_sidecar_is_probed_at_its_next_interval_once_the_workers_stop_serving_it(
    host: Host, autojump_clock: trio.testing.MockClock
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        sidecar = {"SidecarService": {"Port": listener.getsockname()[1]}}
        await host.state.add_service(service_definition({"Name": "web", "Port": 80, "Connect": sidecar}))
        host.served.add("web-sidecar-proxy")
        await trio.sleep(15)
        assert host.status("service:web-sidecar-proxy:1") == "passing"
    host.served.clear()
    await trio.sleep(10.5)
    assert host.status("service:web-sidecar-proxy:1") == "critical"


async def test_few_checks_run_concurrently_when_many_are_due(host: Host, mock_clock: trio.testing.MockClock) -> None:
    turns = 0
    ended: list[int] = []  # in which turn of the event loop

    async def count() -> None:
        nonlocal turns
        while True:
            turns += 1
            await trio.lowlevel.checkpoint()

    async with listening() as address, trio.open_nursery() as nursery:
        for number in range(100):
            await host.state.add_check(check_definition({"Name": f"c-{number}", "TCP": address, "Interval": "60s"}))
        await host.settled()
        host.state.subscribe(lambda: ended.append(turns))
        nursery.start_soon(count)
        mock_clock.jump(FIRST_RUN_S_MAX)
        with trio.fail_after(60):
            while len(ended) < 100:
                await trio.lowlevel.checkpoint()
        nursery.cancel_scope.cancel()
    assert max(Counter(ended).values()) <= 3 * STARTS_MAX


@pytest.mark.parametrize("is_own_port", [True, False])
async def test_a_closed_port_of_the_service_is_marked_and_checked_often(
    host: Host, autojump_clock, is_own_port
) -> None:
    (port,) = free_ports(1)
    proxy = {"DestinationServiceName": "api", "DestinationServiceID": "api"}
    check = {"TCP": f"127.0.0.1:{port}", "Interval": "30s"}
    with socket.create_server(("127.0.0.1", port)):
        for given in (
            {"Name": "api", "Port": port if is_own_port else 80, "Check": check},
            {"Name": "proxy", "Kind": "connect-proxy", "Port": 21000, "Proxy": proxy, "Check": {"AliasService": "api"}},
        ):
            await host.state.add_service(service_definition(given))
        await trio.sleep(40)
    await trio.sleep(31)
    assert host.status("service:proxy") == "critical"
    assert host.state.check("service:proxy").cause == ("port_closed" if is_own_port else "")
    await host.state.add_check(check_definition({"Name": "own", "ServiceID": "api", "TTL": "1h"}))
    await trio.sleep(1)
    assert host.state.check("service:proxy").cause == ""
    with socket.create_server(("127.0.0.1", port)):
        await trio.sleep(1.1)
        assert (host.status("service:api") == "passing") == is_own_port


async def test_an_alias_reports_maintenance_before_another_failure(host: Host, autojump_clock) -> None:
    await host.state.add_service(service_definition({"Name": "api", "Check": {"CheckID": "0", "TTL": "1h"}}))
    proxy = {
        "Kind": "connect-proxy",
        "Port": 1,
        "Proxy": {"DestinationServiceName": "api", "DestinationServiceID": "api"},
    }
    await host.state.add_service(service_definition({"Name": "proxy", "Check": {"AliasService": "api"}, **proxy}))
    check_id = SERVICE_MAINTENANCE_PREFIX + "api"
    await host.state.add_check(
        CheckDefinition(name=SERVICE_MAINTENANCE_NAME, check_id=check_id, service_id="api", status="critical")
    )
    await trio.sleep(1)
    assert host.state.check("service:proxy").cause == "maintenance"
    assert host.output("service:proxy") == 'Aliased check "Service Maintenance Mode" failing: '


@pytest.mark.parametrize(("name", "connects"), [("api responds", False), ("my own check", True)])
async def test_only_a_check_that_the_user_wrote_connects_to_a_listener(host: Host, autojump_clock, name, connects):
    (port,) = free_ports(1)
    check = {"Name": name, "TCP": f"127.0.0.1:{port}", "Interval": "5s"}
    with socket.create_server(("127.0.0.1", port)) as listener:
        await host.state.add_service(service_definition({"Name": "api", "Port": port, "Check": check}), source="config")
        await trio.sleep(12)
        assert host.status("service:api") == "passing"
        assert bool(select.select([listener], [], [], 0)[0]) == connects
    await trio.sleep(6)
    assert host.status("service:api") == "critical"


async def test_the_response_of_an_application_cannot_make_it_a_last_resort(
    host: Host, nursery: trio.Nursery, autojump_clock: trio.testing.MockClock
) -> None:
    stopping = STOPPING_OUTPUT

    async def respond(stream: trio.SocketStream) -> None:
        await stream.receive_some()
        await stream.send_all(b"HTTP/1.1 500 X\r\nContent-Length: %d\r\n\r\n%b" % (len(stopping), stopping.encode()))

    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    await nursery.start(trio.serve_listeners, respond, [listener])
    url = f"http://127.0.0.1:{listener.socket.getsockname()[1]}/"
    await host.state.add_check(check_definition({"Name": "c", "HTTP": url, "Interval": "60s"}))
    await trio.sleep(FIRST_RUN_S_MAX + 0.1)
    assert stopping in host.state.check("c").output
    assert host.state.check("c").cause == ""
