"""The root process's conclusions from an engine's reports about a container."""

import ctypes
import fcntl
import json
import os
import signal
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest

from agent.root.container import Container, Record, start_time
from agent.root.engine import Details, decode
from mesh.errors import LimitExceeded
from mesh.workloads.labels import Labels
from mesh.workloads.lasting_ports import LASTING_S
from tests.support.host.needs import needs

CLONE_NEWNET = 0x40000000
CHECKED = {"Healthcheck": {"Test": ["CMD", "true"]}}


def details(**parts):
    return decode(json.dumps({"Name": "/web", "Config": {}} | parts), Details)


@pytest.fixture
def container(tmp_path):
    """A container whose process is that of the test."""
    (tmp_path / "hosts").write_text("172.18.0.2 web\n")
    record = Record(
        id="a" * 64,
        engine="Docker",
        name="web",
        pid=os.getpid(),
        started=start_time(os.getpid()),
        labels=Labels(service="web", open_ports=(9100,)),
        hosts_file=str(tmp_path / "hosts"),
        hostname="web",
        health="",
        stop_signal="",
    )
    with closing(Container(record)) as opened:
        yield opened


def test_another_process_with_the_same_id_is_not_adopted(container):
    container.record.started = "1"
    with pytest.raises(ProcessLookupError):
        Container(container.record)


@pytest.mark.parametrize(
    ("config", "state", "health"),
    [
        ({}, {}, ""),
        ({"Healthcheck": {"Test": ["NONE"]}}, {}, ""),
        (CHECKED, {"Health": None}, "starting"),
        (CHECKED, {"Health": {"Status": "healthy"}}, "healthy"),
        (CHECKED, {"Health": {"Status": "healthy"}, "Paused": True}, "paused"),
    ],
)
def test_health_follows_the_healthcheck_and_a_pause(container, config, state, health):
    container.update(details(Config=config, State=state))
    assert container.record.health == health


@pytest.mark.parametrize("stop_signal", ["SIGQUIT", "quit", "3", 3])
def test_only_sigterm_and_the_stop_signal_drain(container, stop_signal):
    container.update(details(Config={"StopSignal": stop_signal}))
    assert [one for one in ("1", "3", "10", "15", "TERM", "x") if container.is_stopped_by(one)] == ["3", "15", "TERM"]


def test_a_renamed_container_has_its_new_name(container):
    container.update(details(Name="/shop"))
    assert container.record.name == "shop"


def test_published_tcp_ports_are_closed_unless_a_label_opens_them(container):
    container.update(details(HostConfig={"PortBindings": {"80/tcp": [], "53/udp": [], "9100/tcp": []}}))
    assert container.record.closed_ports == (80,)


@needs(as_root=True)
def test_an_exposed_port_is_another_port_whether_or_not_it_listens(container):
    def other_ports():
        assert ctypes.CDLL(None).unshare(CLONE_NEWNET) == 0  # only this thread
        with open("/proc/thread-self/ns/net") as namespace:
            os.dup2(namespace.fileno(), container.network.descriptor, inheritable=False)
        container.scan()
        unused = container.spec().other_ports
        with socket.create_server(("", 80)):
            container.scan()
        return unused, container.spec().other_ports

    container.record.labels = Labels(service="web", ports=(8080,))
    container.update(details(Config={"ExposedPorts": {"80/tcp": {}}}))
    with ThreadPoolExecutor(1) as thread:
        assert thread.submit(other_ports).result() == ("80", "80")


@needs(as_root=True)
@pytest.mark.parametrize(
    ("fields", "reported"),
    [({"infers_ports": True}, (8083,)), ({"infers_ports": True, "ports": (80,)}, ()), ({"is_one_off": True}, ())],
)
def test_a_container_that_declares_no_port_reports_the_listeners_that_neighbours_reach(container, fields, reported):
    def listening_ports():
        assert ctypes.CDLL(None).unshare(CLONE_NEWNET) == 0  # only this thread
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        with open("/proc/thread-self/ns/net") as namespace:
            os.dup2(namespace.fileno(), container.network.descriptor, inheritable=False)
        sidecar, docker_dns, debugger = ("", container.record.outbound_port), ("127.0.0.11", 0), ("127.0.0.1", 5005)
        with ExitStack() as stack:
            for address in (sidecar, docker_dns, debugger, ("", 8083)):
                stack.enter_context(socket.create_server(address))
            container.scan()
            return container.spec().listening_ports

    container.record.labels = Labels(service="web", is_automatic=True, **fields)
    container.record.interfaces = ("172.18.0.2/16",)
    with ThreadPoolExecutor(1) as thread:
        assert thread.submit(listening_ports).result() == reported


@needs(as_root=True)
@pytest.mark.parametrize(("declared", "field"), [((), "listening_ports"), ((21,), "other_ports")])
def test_a_port_changes_the_registration_only_once_it_has_lasted(container, declared, field, monkeypatch):
    def spec_at(now, *ports):
        with ExitStack() as stack, monkeypatch.context() as patch:
            patch.setattr("time.monotonic", lambda: now)
            for port in (21, *ports):
                stack.enter_context(socket.create_server(("", port)))
            container.scan()
            return container.spec()

    def transfer():
        assert ctypes.CDLL(None).unshare(CLONE_NEWNET) == 0  # only this thread
        with open("/proc/thread-self/ns/net") as namespace:
            os.dup2(namespace.fileno(), container.network.descriptor, inheritable=False)
        spec_at(0)
        usual = spec_at(100)
        assert all(spec_at(101 + second, 30000 + second, 40000 + second) == usual for second in range(10))
        assert spec_at(200, 9090) == usual
        assert "9090" in str(getattr(spec_at(200 + LASTING_S, 9090), field))

    container.record.labels = Labels(service="ftp", is_automatic=True, infers_ports=True, ports=declared)
    container.record.interfaces = ("172.18.0.2/16",)
    with ThreadPoolExecutor(1) as thread:
        thread.submit(transfer).result()


async def test_the_containers_own_host_name_keeps_its_address(container, tmp_path):
    await container.names.write({"web": "240.0.0.1", "db": "240.0.0.2"})
    assert (tmp_path / "hosts").read_text() == "240.0.0.2 db # mesh\n172.18.0.2 web\n"


async def test_an_existing_entry_keeps_its_name_and_is_reported(container, tmp_path):
    (tmp_path / "hosts").write_text("240.0.0.2 db # mesh\n# mesh: 192.0.2.1 db # é\n")  # as 0.5.0 left it
    await container.names.write({"db": "240.0.0.2"})
    assert (tmp_path / "hosts").read_text() == "192.0.2.1 db # é\n"
    assert container.names.own_hosts == {"db": ("192.0.2.1",)}


@pytest.mark.parametrize("piece", ["\n", "\x1c", "a ", "x" * 20])
async def test_a_huge_hosts_file_is_reported_and_read_again_with_a_back_off(mock_clock, container, tmp_path, piece):
    (tmp_path / "hosts").write_text(piece * 100_000)
    attempts = 0
    for number in range(1, 61):
        mock_clock.jump(1)
        try:
            await container.names.write({"db": f"240.0.0.{number}"})
        except LimitExceeded:
            attempts += 1
    assert (attempts, "cannot be updated" in container.names.warnings[0]) == (7, True)
    (tmp_path / "hosts").write_text("")
    mock_clock.jump(30)
    await container.names.write({"db": "240.0.0.2"})
    assert ((tmp_path / "hosts").read_text(), container.names.warnings) == ("240.0.0.2 db # mesh\n", ())


async def test_a_lease_on_the_hosts_file_fails_the_write_without_a_wait(container, tmp_path):
    with (tmp_path / "hosts").open() as file:
        fcntl.fcntl(file, fcntl.F_SETSIG, signal.SIGURG)  # which is ignored
        fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_RDLCK)
        with pytest.raises(BlockingIOError):
            await container.names.write({"db": "240.0.0.2"})


@pytest.mark.parametrize(
    ("runtime", "policy", "error", "should_run"),
    [
        ("mesh", "always", "failed", True),
        ("mesh", "unless-stopped", "", False),
        ("mesh", "no", "failed", False),
        ("runc", "always", "failed", False),
    ],
)
def test_only_a_failed_start_of_a_restarting_container_is_repeated(runtime, policy, error, should_run):
    found = details(State={"Error": error}, HostConfig={"Runtime": runtime, "RestartPolicy": {"Name": policy}})
    assert found.should_run == should_run


def test_a_published_udp_port_is_closed_and_reported(container):
    container.update(details(HostConfig={"PortBindings": {"7/udp": []}}))
    (warning,) = container.udp_warnings()
    assert "udp reject" in container.rules
    assert "receives only replies at 7/udp" in warning
