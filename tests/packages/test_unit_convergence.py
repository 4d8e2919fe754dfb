"""A running unit gets calls, whichever messages systemd has sent. The host has Debian 13's systemd."""

import pytest

from tests.packages.machines import COMPOSE_ROOT
from tests.packages.workload_hosts import workload_hosts, write, write_unit

# Responds with the ID of its run. It keeps its listeners in systemd's file descriptor store, if the unit has one.
SERVER = """
import os, select, socket, sys
if count := int(os.environ.get("LISTEN_FDS", 0)):
    listeners = [socket.socket(fileno=3 + index) for index in range(count)]
else:
    listeners = [socket.create_server(("", int(port))) for port in sys.argv[1:]]
    if address := os.environ.get("NOTIFY_SOCKET"):
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
            systemd.connect(address)
            socket.send_fds(systemd, [b"FDSTORE=1"], [listener.fileno() for listener in listeners])
while True:
    for listener in select.select(listeners, [], [])[0]:
        try:
            with listener.accept()[0] as connection:
                if connection.recv(9999):
                    body = os.environ["INVOCATION_ID"].encode()
                    connection.sendall(b"HTTP/1.1 200 OK\\r\\nConnection: close\\r\\n\\r\\n" + body)
        except OSError:
            pass
"""
# Both ends only wait, as an idle queue and its consumer do. Each writes a line when its connection opens or ends.
BROKER = """
import socket, threading
def serve(connection, peer):
    print(peer[0], file=open("/srv/peers", "a"), flush=True)
    if connection.recv(99):
        print("opened", flush=True)
        try: connection.recv(99)
        except OSError: pass
        print("ended", flush=True)
server = socket.create_server(("", 5672))
while True: threading.Thread(target=serve, args=server.accept()).start()
"""
CONSUMER = """
import socket, time
while True:
    try:
        with socket.create_connection(("broker", 5672), 3) as connection:
            connection.settimeout(None), connection.sendall(b"\\0subscribe"), print("opened", flush=True)
            try: connection.recv(99)
            finally: print("ended", flush=True)
    except OSError:
        time.sleep(0.002)
"""


@pytest.fixture(scope="module")
def host():
    with workload_hosts("host", root=COMPOSE_ROOT) as (host,):
        host.require("echo nameserver 127.0.0.1 >/etc/resolv.conf")
        for name, program in (("server", SERVER), ("broker", BROKER), ("consumer", CONSUMER)):
            write(host, f"/srv/{name}.py", program)
        add(host, "api", "8001")
        yield host


def add(host, name, ports, settings=""):
    write_unit(host, name, f"ExecStart=python3 /srv/server.py {ports}\n{settings}")
    port = ports.split()[0]
    host.require(f"mesh service add {name} -unit {name} -port {port} -callers web -yes && systemctl start {name}")
    wait_for_calls(host, name)


def wait_for_calls(host, name):
    """Wait until the unit's current run gets calls, and is not only the last resort."""
    call = f"mesh service run web curl -fsS -m 5 http://{name}/"
    host.eventually(f'[ "$({call})" = "$(systemctl show -P InvocationID {name})" ]')
    health = f'curl -fsS -H "X-Consul-Token: $(cat /etc/mesh.d/operator/token)" localhost:8500/v1/health/connect/{name}'
    host.eventually(f"{health}?passing | jq -e 'length == 1'")


def test_a_unit_with_direct_restarts_gets_calls_after_each_crash(host):
    add(host, "direct", "8002", "Restart=always\nRestartMode=direct")
    for restarts in (1, 2):
        host.require("kill -KILL $(systemctl show -P MainPID direct)")
        host.eventually(f"[ $(systemctl show -P NRestarts direct) = {restarts} ]")
        wait_for_calls(host, "direct")


def test_a_listener_from_the_descriptor_store_gets_calls_after_each_restart_and_stays_closed(host):
    add(host, "stored", "8003", "FileDescriptorStoreMax=2\nNotifyAccess=main\nRestart=always")
    socket = "ss -Hltne 'sport = 8003' | grep -o 'ino:[0-9]*'"
    first = host.require(socket)
    crash = "kill -KILL $(systemctl show -P MainPID stored) && sleep 1"
    for event in ("systemctl restart stored", crash, "systemctl restart mesh-workloads", "systemctl restart stored"):
        host.require(event)
        wait_for_calls(host, "stored")
        assert host.require(socket) == first
        assert host.run(f"curl -m 5 {host.address}:8003")[0] == 7
    assert "not in the unit's cgroup" not in host.run("mesh check")[1]


def test_another_program_gets_no_calls_at_the_port_of_a_closed_store(host):
    host.require("systemctl stop stored && systemd-run --unit squatter python3 /srv/server.py 8003")
    host.eventually(
        "ss -Hltn 'sport = 8003' | grep -q . && ! nft list table inet mesh-units | grep 'dport 8003 accept'"
    )
    assert host.run("runuser -u mesh -- curl -m 5 127.0.0.1:8003")[0] == 7
    host.require("systemctl stop squatter")


def test_a_unit_that_starts_without_its_dependencies_gets_calls(host):
    host.require("systemctl stop api && systemctl start --job-mode=ignore-dependencies api")
    wait_for_calls(host, "api")


def test_a_late_request_for_a_drain_does_not_end_the_calls_of_a_run(host):
    host.require("mesh-runtime call drain-unit api.service")
    wait_for_calls(host, "api")


def test_a_deliberate_drain_lasts(host):
    host.require("systemctl stop mesh-unit@api && sleep 7")
    assert host.run("systemctl is-active mesh-unit@api")[1].strip() == "inactive"
    host.require("systemctl start mesh-unit@api")
    wait_for_calls(host, "api")


@pytest.mark.parametrize("process", ["mesh", "mesh-workloads"])
def test_the_restart_of_a_process_of_mesh_does_not_wait_for_a_units_stop(host, process):
    """The unit's stop begins while the process stops, and here it lasts until the process is back."""
    invocation = f"systemctl show -P InvocationID {process}"
    host.require(f"mkdir -p /run/systemd/system/{{api,{process}}}.service.d && {invocation} >/run/before")
    is_back = f'[ "$({invocation})" != "$(cat /run/before)" ] && systemctl is-active {process}'
    write(host, "/run/wait", f"until {is_back}; do sleep 0.2; done; touch /run/waited")
    write(host, "/run/systemd/system/api.service.d/test.conf", "[Service]\nExecStop=sh /run/wait")
    stopping = "ExecStop=+systemctl restart --no-block api"
    write(host, f"/run/systemd/system/{process}.service.d/test.conf", f"[Service]\n{stopping}")
    host.require(f"rm -f /run/waited && systemctl daemon-reload && systemctl restart {process}")
    host.eventually('[ -z "$(systemctl list-jobs --no-legend)" ]')
    host.require("rm /run/systemd/system/*.service.d/test.conf && systemctl daemon-reload && test -e /run/waited")
    wait_for_calls(host, "api")


@pytest.mark.parametrize("process", ["mesh", "mesh-workloads"])
def test_calls_are_held_while_a_unit_restarts_together_with_a_process_of_mesh(host, process):
    since = host.require("date +%s.%N")
    host.require(f"systemctl restart {process} api")
    wait_for_calls(host, "api")
    host.eventually(f"journalctl -u mesh --since @{since[:-3]}", "its successor is ready")


def test_a_stopped_agent_stays_stopped(host):
    host.require("systemctl stop mesh && sleep 1")
    assert host.run("systemctl is-active mesh")[1].strip() == "inactive"
    host.require("systemctl start mesh")
    wait_for_calls(host, "api")


@pytest.mark.parametrize("stopped", ["", "mesh", "mesh mesh-workloads"])
def test_leaving_ends_each_open_connection_at_both_ends(host, stopped):
    for name in ("broker", "consumer"):
        write_unit(host, name, f"ExecStart=python3 /srv/{name}.py\nStandardOutput=truncate:/srv/{name}.log")
    host.require("systemctl stop consumer && systemctl start mesh mesh-workloads && systemctl restart broker")
    host.require("mesh service add broker -unit broker -port 5672 -callers consumer -yes")
    host.require("mesh service add consumer -unit consumer -yes && systemctl start consumer")
    host.eventually("tail -qn1 /srv/{broker,consumer}.log | xargs | grep -x 'opened opened'")
    printed = host.require(f"{f'systemctl stop {stopped} &&' if stopped else ''} mesh workloads leave -yes 2>&1")
    assert ("could not be counted" if stopped else "1 open outbound connection") in printed
    host.eventually("tail -qn1 /srv/{broker,consumer}.log | xargs | grep -x 'ended ended'")
    assert host.require("ss -Htn state established '( sport = 5672 or dport = 5672 )'") == ""


def test_a_replica_on_another_host_reconnects_directly_when_the_primarys_host_leaves():
    with workload_hosts("primary", "replica", root=COMPOSE_ROOT) as (primary, replica):
        write(primary, "/srv/broker.py", BROKER)
        serving = f"import threading\nthreading.Thread(target=exec, args=({BROKER!r}, {{}})).start()"
        write(replica, "/srv/broker.py", serving + CONSUMER.replace('"broker"', repr(primary.address)))
        for host in (primary, replica):
            write_unit(host, "broker", "ExecStart=python3 /srv/broker.py\nStandardOutput=truncate:/srv/broker.log")
            host.require(
                "mesh service add broker -unit broker -port 5672 -callers broker -yes && systemctl start broker"
            )
        primary.eventually("tail -n1 /srv/broker.log | grep -x opened")
        primary.require("truncate -s0 /srv/peers && mesh workloads leave -yes")
        primary.eventually(
            f"ss -Htn state established 'sport = 5672' | grep -F '{primary.address}:5672' | grep -F {replica.address}"
        )
        primary.eventually("[ $(ss -Htn state established 'sport = 5672' | wc -l) = 1 ]")
        assert "192.0.0.171" not in primary.require("ss -Htn state established 'sport = 5672'")
        assert replica.address in primary.require("cat /srv/peers")
