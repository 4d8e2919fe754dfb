"""An agent's start and end: what it says when it cannot start, whom it tells that it runs, how it stops."""

import json
import os
import signal
import socket
import stat
import subprocess
import sys
from contextlib import suppress

import pytest
import trio
import trio.testing

from agent.app import run_agent
from agent.common.config import AgentConfig
from agent.common.config.values import Ports
from agent.host.host import Host
from agent.server.server import ServerCluster
from agent.system.process import locked_data_dir, notify_systemd
from agent.system.runtime import Runtime
from mesh.errors import ConfigError
from mesh.state.fsm import Fsm
from tests.support.agents.clusters import until
from tests.support.agents.processes import AgentProcess, wait_until
from tests.support.host.deadlines import DEADLINE_S
from tests.support.host.loopback import free_ports

pytestmark = pytest.mark.slow


def config(**changes) -> AgentConfig:
    http, serf, rpc = free_ports(3)
    settings = {
        "node_name": "n1",
        "server": True,
        "bootstrap_expect": 1,
        "bind_address": "127.0.0.1",
        "advertise_address": "127.0.0.1",
        "ports": Ports(http=http, serf_lan=serf, serf_wan=-1, server=rpc, dns=-1),
    }
    return AgentConfig(**{**settings, **changes})


async def failed_start(capsys, settings: AgentConfig) -> str:
    """The one line that a start that fails leaves on standard error."""
    with trio.fail_after(DEADLINE_S):
        assert await run_agent(settings, Runtime()) == 1
    lines = capsys.readouterr().err.splitlines()
    assert len(lines) == 1, lines
    return lines[0]


@pytest.mark.parametrize("key", ["http", "server", "serf_lan"])
async def test_a_port_in_use_gives_a_one_line_error_before_the_agent_joins(capsys, caplog, key):
    caplog.set_level("INFO")
    settings = config()
    port = getattr(settings.ports, key)
    with socket.create_server(("127.0.0.1", port)):
        line = await failed_start(capsys, settings)
    assert f"127.0.0.1:{port}" in line
    assert ("gossip" if key == "serf_lan" else f"ports.{key}") in line or f"ports.{key}" in line
    if key != "serf_lan":  # without that port nobody hears it, whatever it logs of itself
        assert "MemberJoined" not in caplog.text


async def test_an_unusable_data_dir_gives_a_one_line_error_that_names_it(capsys, tmp_path):
    (tmp_path / "file").write_text("")
    line = await failed_start(capsys, config(data_dir=str(tmp_path / "file" / "data")))
    assert str(tmp_path / "file" / "data") in line


async def test_a_data_dir_in_use_gives_a_one_line_error_that_names_its_process(capsys, tmp_path):
    with locked_data_dir(str(tmp_path)):
        line = await failed_start(capsys, config(data_dir=str(tmp_path)))
    assert f"another agent (process {os.getpid()} on {socket.gethostname()})" in line
    assert str(tmp_path) in line


async def test_a_damaged_raft_log_stops_the_start_naming_the_file(capsys, tmp_path):
    (tmp_path / "raft").mkdir()
    for name in ("raft.db", "log.db", "raft.sqlite3"):
        (tmp_path / "raft" / name).write_bytes(b"garbage" * 1000)
    with trio.move_on_after(3) as scope:
        status = await run_agent(config(data_dir=str(tmp_path)), Runtime())
        assert status == 1
        assert str(tmp_path / "raft") in capsys.readouterr().err
    assert not scope.cancelled_caught


async def test_an_unreachable_start_join_address_fails_the_start(capsys):
    (port,) = free_ports(1)
    line = await failed_start(capsys, config(start_join=(f"127.0.0.1:{port}",)))
    assert "start_join" in line
    assert f"127.0.0.1:{port}" in line


async def test_a_failed_assertion_in_the_state_stops_the_agent_with_its_reason(capfd, monkeypatch):
    def broken(self, index, data):
        raise AssertionError("the state is not what it was")

    monkeypatch.setattr(Fsm, "apply", broken)
    with trio.fail_after(DEADLINE_S):
        assert await run_agent(config(), Runtime()) == 1
    captured = capfd.readouterr()
    assert captured.err == "mesh agent: internal error: AssertionError: the state is not what it was\n"
    assert "[CRITICAL] agent: agent is stopping after a fatal error" in captured.out
    assert "Traceback" in captured.out


async def test_a_reload_during_startup_waits_until_startup_ends(monkeypatch):
    run, reloaded = Host.run, []

    async def hang_up_and_run(self, *, task_status):
        signal.raise_signal(signal.SIGHUP)
        await trio.testing.wait_all_tasks_blocked(0.02)
        await run(self, task_status=task_status)

    def load_again():
        reloaded.append(True)
        os.kill(os.getpid(), signal.SIGTERM)
        return settings

    monkeypatch.setattr(Host, "run", hang_up_and_run)
    settings = config()
    with trio.fail_after(DEADLINE_S):
        assert await run_agent(settings, Runtime(), load_again=load_again) == 0
    assert reloaded == [True]


@pytest.mark.parametrize("step", ["leave", "retire"])
async def test_an_agent_stops_within_ten_seconds_even_if_a_step_hangs(mock_clock, monkeypatch, step):
    """The agent starts in real time. From the signal on, time is simulated."""
    times = {}

    async def terminate_when(is_ready):
        await until(is_ready)
        mock_clock.rate = 0
        times["signal"] = trio.current_time()
        signal.raise_signal(signal.SIGTERM)

    async def hang(_):
        times["hang"] = trio.current_time()
        mock_clock.autojump_threshold = 0
        await trio.sleep_forever()

    monkeypatch.setattr("agent.app.report_start", terminate_when)
    monkeypatch.setattr(ServerCluster, step, hang)
    mock_clock.rate = 1
    with trio.fail_after(DEADLINE_S):
        assert await run_agent(config(leave_on_terminate=step == "leave"), Runtime()) == 0
    assert times["signal"] <= times["hang"] < trio.current_time() < times["signal"] + 10


async def test_the_lock_is_free_after_its_holder_exits(tmp_path):
    with locked_data_dir(str(tmp_path)):
        pass
    with locked_data_dir(str(tmp_path)):
        assert stat.S_IMODE((tmp_path / "agent.lock").stat().st_mode) == 0o600
        with pytest.raises(ConfigError), locked_data_dir(str(tmp_path)):
            pass


def test_systemd_is_notified_by_path_and_by_abstract_name(tmp_path, monkeypatch):
    for bound, named in ((str(tmp_path / "notify"), str(tmp_path / "notify")), ("\0mesh-test", "@mesh-test")):
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
            listener.bind(bound)
            monkeypatch.setenv("NOTIFY_SOCKET", named)
            notify_systemd("READY=1")
            assert listener.recv(100) == b"READY=1"
    notify_systemd("READY=1")  # nobody listens any more: no error
    monkeypatch.delenv("NOTIFY_SOCKET")
    notify_systemd("READY=1")


# -- real processes


@pytest.fixture
def agents(tmp_path):
    made: list[AgentProcess] = []

    def make(name: str, *flags: str, **more) -> AgentProcess:
        made.append(AgentProcess(name, tmp_path, *flags, **more))
        return made[-1]

    yield make
    for agent in made:
        agent.kill()


SINGLE = ("-server", "-bootstrap-expect=1")


@pytest.fixture
def systemd(tmp_path):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
        listener.bind(str(tmp_path / "notify"))
        listener.settimeout(60)
        yield listener


def heard(listener: socket.socket) -> bytes:
    """The next word that is not a request for more time."""
    while (word := listener.recv(100)).startswith((b"EXTEND_TIMEOUT_USEC=", b"STATUS=")):
        pass
    return word


@pytest.mark.e2e
def test_an_agent_is_ready_when_it_has_found_its_cluster(agents, tmp_path, systemd):
    server = agents("s1", *SINGLE)
    client = agents("c1", f"-retry-join={server.address}", environment={"NOTIFY_SOCKET": str(tmp_path / "notify")})
    client.start()
    wait_until(lambda: client.get("/v1/agent/self"))
    assert b"EXTEND_TIMEOUT_USEC=60000000" in iter(lambda: systemd.recv(100), b"READY=1")
    systemd.setblocking(False)
    with suppress(BlockingIOError):
        raise AssertionError(f"alone, and told systemd {heard(systemd)}")
    systemd.settimeout(60)
    server.start()
    assert heard(systemd) == b"READY=1"


@pytest.mark.e2e
def test_sigterm_stops_a_server_with_status_0_and_notifies_systemd(agents, tmp_path, systemd):
    server = agents("s1", *SINGLE, environment={"NOTIFY_SOCKET": str(tmp_path / "notify")})
    server.start()
    assert heard(systemd) == b"READY=1"
    server.wait_ready()
    assert server.stop() == 0
    assert heard(systemd) == b"STOPPING=1"
    log = server.log.read_text()
    assert "caught signal: SIGTERM" in log
    assert ": leaving the cluster" not in log


@pytest.mark.extended
@pytest.mark.e2e
def test_clients_leave_on_an_interrupt_and_over_the_api_even_if_the_caller_goes_away(agents):
    server = agents("s1", *SINGLE)
    server.start()
    clients = [agents(name, f"-retry-join={server.gossip_address}", "-retry-interval=1s") for name in ("c1", "c2")]
    for client in clients:
        client.start()
    for client in clients:
        client.wait_ready()
    wait_until(lambda: server.get("/v1/catalog/nodes").count(b'"Node":"c') == 2)
    interrupted, asked = clients
    interrupted.running.send_signal(signal.SIGINT)
    with pytest.raises(TimeoutError):
        asked.request("PUT", "/v1/agent/leave", timeout_s=0.3)
    for client in clients:
        assert client.running.wait(DEADLINE_S) == 0
        assert "leaving the cluster" in client.log.read_text()
    wait_until(lambda: server.get("/v1/catalog/nodes").count(b'"Node":"c') == 0)


@pytest.mark.e2e
def test_a_second_signal_stops_the_agent_immediately(agents):
    (port,) = free_ports(1)
    client = agents("c1", f"-retry-join=127.0.0.1:{port}")
    client.start()
    wait_until(lambda: client.log.exists() and "join failed" in client.log.read_text())
    client.running.send_signal(signal.SIGTERM)
    client.running.send_signal(signal.SIGINT)
    assert client.running.wait(DEADLINE_S) in (0, 1)


@pytest.mark.extended
@pytest.mark.e2e
def test_writes_survive_sigkill_and_restart(agents):
    server = agents("s1", *SINGLE)
    server.start()
    server.wait_ready()
    assert server.request("PUT", "/v1/kv/a", b"kept")[0] == 200
    server.kill()
    server.start()
    server.wait_ready()
    assert server.get("/v1/kv/a?raw") == b"kept"


@pytest.mark.extended
@pytest.mark.e2e
@pytest.mark.parametrize("is_new", [True, False])
def test_only_a_new_cluster_gets_the_initial_protocol(agents, is_new):
    def protocol(*flags):
        server = agents("s1", *SINGLE, *flags)
        server.start()
        server.wait_ready()
        wait_until(lambda: server.request("GET", "/v1/agent/connect/ca/leaf/web")[0] == 200)
        found = json.loads(server.get("/v1/config/cluster-defaults/global"))
        assert server.stop() == 0
        return found["Config"]["protocol"]

    assert is_new or protocol() == "auto"
    assert protocol('-hcl=connect { initial_protocol = "tcp" }') == ("tcp" if is_new else "auto")


def test_a_blocking_query_waits_no_longer_than_the_configuration_allows(tmp_path):
    agent = AgentProcess("dev", tmp_path, "-dev", settings={"default_query_time": "100ms", "max_query_time": "200ms"})
    agent.start()
    try:
        agent.wait_ready()
        # Far below what Consul waits by itself (5 min); the client gives up after one.
        for wait in ("", "&wait=10m"):
            assert agent.request("GET", f"/v1/catalog/nodes?index=1000000{wait}")[0] == 200
    finally:
        agent.kill()


async def test_a_reload_applies_the_settings_that_need_no_restart(tmp_path, nursery):
    """On SIGHUP and through the API; a configuration with a mistake changes nothing."""
    log = tmp_path / "n1.log"
    file = tmp_path / "more.json"
    told = tmp_path / "told"
    watch = {"type": "agent_service", "service_id": "new", "args": ["tee", str(told)]}
    meshed = {"name": "new", "port": 1, "connect": {"sidecar_service": {"proxy": {"config": {"owner": "external"}}}}}
    file.write_text(json.dumps({"log_level": "warn", "services": [{"name": "old", "port": 1}, meshed]}))
    agent = AgentProcess("n1", tmp_path, "-dev", f"-config-file={file}")
    try:
        agent.start()
        await trio.to_thread.run_sync(agent.wait_ready)
        agent.put("/v1/agent/service/register", {"Name": "own"})
        limits = {"request_limits": {"mode": "enforcing", "read_rate": 0, "write_rate": 0}}
        new = {"service": {"name": "new", "port": 1}, "watches": [watch], "limits": limits}
        file.write_text(json.dumps({"log_level": "info", "datacenter": "dc7", "node_meta": {"rack": "9"}, **new}))
        agent.running.send_signal(signal.SIGHUP)
        await trio.to_thread.run_sync(lambda: wait_until(lambda: "configuration reloaded" in log.read_text()))
        assert set(json.loads(agent.get("/v1/agent/services"))) == {"new", "own"}
        assert "only after a restart: datacenter\n" in log.read_text()
        responses = [agent.request(*each)[0] for each in (("GET", "/v1/catalog/nodes"), ("PUT", "/v1/kv/a"))]
        assert responses == [429, 503]
        assert agent.request("GET", "/v1/status/leader")[0] == 200
        assert json.loads(agent.get("/v1/agent/self"))["Meta"]["rack"] == "9"
        await trio.to_thread.run_sync(lambda: wait_until(lambda: told.exists() and '"ID": "new"' in told.read_text()))
        scripted = {"name": "new", "check": {"args": ["true"], "interval": "9s"}}
        refused = json.dumps({"node_meta": {"rack": "1"}, "service": scripted})
        for mistaken, told_of in (("{", str(file)), (refused, "enable_local_script_checks")):
            file.write_text(mistaken)
            status, text = agent.request("PUT", "/v1/agent/reload")
            assert (status, told_of in text.decode()) == (500, True)
            assert agent.request("GET", "/v1/catalog/nodes")[0] == 429
            assert json.loads(agent.get("/v1/agent/self"))["Meta"]["rack"] == "9"
        assert agent.stop() == 0
    finally:
        agent.kill()


@pytest.mark.extended
@pytest.mark.e2e
def test_a_reload_by_process_id_needs_no_token_and_reports_its_failure(tmp_path):
    file = tmp_path / "more.json"
    file.write_text(
        json.dumps({"acl": {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": "root"}}})
    )
    valid = file.read_text()
    agent = AgentProcess("n1", tmp_path, "-dev", f"-config-file={file}")

    def mesh(*arguments):
        done = subprocess.run([sys.executable, "-m", "agent", *arguments], capture_output=True, text=True)
        return done.returncode, done.stdout + done.stderr

    def failed_gauge():
        gauges = json.loads(agent.get("/v1/agent/metrics?token=root"))["Gauges"]
        return next(one["Value"] for one in gauges if one["Name"].endswith("reload.failed"))

    def diagnosis():
        return mesh("check", f"-http-addr={agent.address}:8500", "-token=root")[1]

    try:
        agent.start()
        wait_until(lambda: mesh("reload", f"-pid={agent.running.pid}")[0] == 0)
        file.write_text("{")
        status, output = mesh("reload", f"-pid={agent.running.pid}")
        assert (status, str(file) in output) == (1, True)
        wait_until(lambda: "the latest reload failed" in diagnosis())
        assert failed_gauge() == 1
        file.write_text(json.dumps(json.loads(valid) | {"ports": {"metrics": 8506}}))
        for flags in ((f"-pid={agent.running.pid}",), (f"-http-addr={agent.address}:8500", "-token=root")):
            status, output = mesh("reload", *flags)
            assert (status, "only after a restart: ports" in output) == (0, True)
        file.write_text(valid)
        assert mesh("reload", f"-pid={agent.running.pid}") == (0, "Configuration reload triggered\n")
        assert failed_gauge() == 0
        assert "the latest reload failed" not in diagnosis()
        assert "not a running agent" in mesh("reload", f"-pid={os.getppid()}")[1]
    finally:
        agent.kill()
