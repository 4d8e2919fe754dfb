"""All ports of a unit: `broker` runs on two hosts, and a third host is outside the mesh."""

import re

import pytest

from tests.packages.workload_hosts import (
    INSTALL_STOPPED,
    UDP,
    WITH_OPEN_PORTS,
    workload_hosts,
    write,
    write_unit,
)

# Listens at each `ADDRESS:PORT` in its arguments, and responds with its host's name, the port and its caller's address.
SERVER = """
import http.server, socket, sys, threading
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path.startswith("/listen/"): listen(self.path.removeprefix("/listen/"))
        self.send_response(200)
        self.end_headers()
        caller = self.client_address[0].removeprefix("::ffff:")
        self.wfile.write(f"{socket.gethostname()} {self.connection.getsockname()[1]} {caller}".encode())
    def log_message(self, *_): pass
def listen(text):
    address, _, port = text.rpartition(":")
    class Server(http.server.ThreadingHTTPServer):
        address_family = socket.AF_INET6 if ":" in address else socket.AF_INET
    server = Server((address, int(port or 0)), Handler, bind_and_activate=False)
    if port:
        server.socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        server.socket.bind(server.server_address), server.socket.listen()
    else:
        server.socket = socket.socket(fileno=3)
    threading.Thread(target=server.serve_forever).start()
for text in sys.argv[1:]: listen(text)
threading.Event().wait()
"""
SERVE = "DynamicUser=yes\nExecStart=python3 /srv/server.py"
CURL = "curl -fsSg -m 10"
IPV6 = "fd00:78::{}"
AMQP, STREAM, PEERS, ADMIN, METRICS, SSH, DEBUG = 5672, 5552, 25672, 15672, 15692, 2222, 6060


def is_refused(host, url, service=""):
    status, output = host.run(f"{f'mesh service run {service}' * bool(service)} {CURL} {url}")
    return bool(status and re.search(r"Couldn't connect|Could not connect|refused", output))


def call(host, service, url):
    return host.eventually(f"mesh service run {service} {CURL} {url} 2>&1 | tail -n 1")


@pytest.fixture(scope="module")
def hosts():
    with workload_hosts("one", "two", without_mesh=["outside"]) as (one, two, outside):
        for number, host in enumerate((one, two, outside), 1):
            device = host.require(f"ip -o address show to {host.address} | cut -d' ' -f2")
            host.require(f"ip address add {IPV6.format(number)}/64 dev {device} nodad")
            write(host, "/srv/server.py", SERVER)
        for host in (one, two):
            wildcards = f":{AMQP} :{STREAM} :::{ADMIN} :{METRICS} :{SSH}"
            write_unit(host, "broker", f"{SERVE} {wildcards} {host.address}:{PEERS} 127.0.0.1:{DEBUG}")
            host.require("systemctl start broker")
            outside.eventually(f"{CURL} {host.address}:{PEERS}")
        outside.require(f"systemd-run bash -c 'exec 3<>/dev/tcp/{two.address}/{ADMIN}; sleep 600'")
        two.require(f"systemd-run -u agent bash -c 'exec 3<>/dev/tcp/127.0.0.1/{METRICS}; exec sleep 600'")
        two.eventually(f"test $(ss -Htn state established sport {ADMIN} or sport {METRICS} | wc -l) = 2")
        flags = f"-port {AMQP} -port {STREAM} -callers web -port-callers {METRICS}=prometheus -open-port {SSH}"
        for host in (one, two):
            host.added = host.require(f"mesh service add broker -unit broker {flags}")
        yield one, two, outside


def test_the_command_names_the_clients_that_lose_access_before_it_changes_anything(hosts):
    _, two, outside = hosts
    before = two.added.partition("==>")[0]
    assert f"port {ADMIN}: {outside.address}\n" in before
    assert f"port {METRICS}: sleep on this host (agent.service)" in before
    assert f"These ports stay open without mTLS: {SSH}." in two.added


def test_only_the_open_port_is_reachable_from_outside(hosts):
    _, two, outside = hosts
    assert outside.require(f"{CURL} {two.address}:{SSH}") == f"two {SSH} {outside.address}"
    for port in (AMQP, STREAM, PEERS, ADMIN, METRICS):
        assert is_refused(outside, f"{two.address}:{port}"), port
    assert is_refused(outside, f"[{IPV6.format(2)}]:{ADMIN}")


def test_local_processes_reach_only_a_listener_on_loopback(hosts):
    _, two, _ = hosts
    assert two.require(f"{CURL} 127.0.0.1:{DEBUG}") == f"two {DEBUG} 127.0.0.1"
    for address in (two.address, "127.0.0.1", "[::1]", "192.0.0.171"):
        assert is_refused(two, f"{address}:{ADMIN}"), address
    assert is_refused(two, f"127.0.0.1:{ADMIN}", "web")
    assert call(two, "broker", f"127.0.0.1:{ADMIN}") == f"two {ADMIN} 127.0.0.1"
    two.require(f"runuser -u mesh -- {CURL} {two.address}:{ADMIN}")  # as for a health check


def test_a_closed_connections_addresses_are_no_way_in(hosts):
    """The kernel does not match a SYN with its listener if it replaces a connection in TIME_WAIT."""
    _, two, _ = hosts
    client = f"""
import socket
with socket.socket() as sock:
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1), sock.bind(("127.0.0.1", 31000))
    sock.connect(("127.0.0.1", {ADMIN})), sock.sendall(b"GET / HTTP/1.0\\r\\n\\r\\n"), print(sock.makefile().read())
"""
    write(two, "/srv/client.py", client)
    assert "200" in two.require("mesh service run broker python3 /srv/client.py")
    assert "refused" in two.run("python3 /srv/client.py")[1]


def test_callers_reach_the_services_ports_and_no_other(hosts):
    one, two, _ = hosts
    for port in (AMQP, STREAM):
        assert call(one, "web", f"broker:{port}").split()[1] == str(port)
        assert call(one, "web", f"{two.address}:{port}") == f"two {port} {one.address}"
    for port in (PEERS, ADMIN, METRICS):
        assert is_refused(one, f"{two.address}:{port}", "web")
    assert one.run(f"mesh service run web {CURL} broker:{ADMIN}")[0]


def test_own_instances_and_named_callers_reach_the_other_ports(hosts):
    one, two, _ = hosts
    for port in (PEERS, ADMIN):
        assert call(one, "broker", f"{two.address}:{port}") == f"two {port} {one.address}"
    for host in (one, two):
        assert call(host, "prometheus", f"{two.address}:{METRICS}") == f"two {METRICS} {host.address}"
    assert is_refused(one, f"{two.address}:{ADMIN}", "prometheus")
    assert one.run(f"mesh service run prometheus {CURL} {two.address}:{AMQP}")[0]


def test_explain_decides_as_the_other_ports_do(hosts):
    one, *_ = hosts
    for caller, port, decision in (
        ("broker", PEERS, "Allowed"),
        ("prometheus", METRICS, "Allowed"),
        ("web", ADMIN, "Denied"),
    ):
        output = one.run(f"mesh explain -from {caller} -to broker -port {port}")[1]
        assert re.search(f"{decision}.*port {port} is not in the unit's -port", output), output


def test_an_expectation_fails_for_an_open_port_and_for_a_named_caller(hosts):
    one, two, _ = hosts

    def expecting(callers):
        write(one, "expected.yaml", f"Kind: expectations\nExpect: ['nothing but {callers} may call broker']")
        return one.run("mesh diff -f expected.yaml")

    status, output = expecting("web, prometheus")
    assert status
    assert f"open port ({SSH})" in output
    for host in (one, two):
        assert "keeping -port 5672 -port 5552" in host.require("mesh service add broker -open-port=false")
    one.eventually("mesh diff -f expected.yaml")
    status, output = expecting("web")
    assert status
    assert "prometheus would be allowed" in output


def test_a_later_port_is_closed_from_its_first_packet(hosts):
    one, two, outside = hosts
    two.require("systemctl kill --signal=STOP mesh-workloads")
    try:
        two.require(f"{CURL} 127.0.0.1:{DEBUG}/listen/:::9100")
        assert is_refused(outside, f"{two.address}:9100")
        assert is_refused(outside, f"[{IPV6.format(2)}]:9100")
    finally:
        two.require("systemctl kill --signal=CONT mesh-workloads")
    assert call(one, "broker", f"{two.address}:9100") == f"two 9100 {one.address}"


def test_a_unit_without_a_port_is_closed_also_at_its_socket_unit(hosts):
    one, two, outside = hosts
    for name, port in (("mapper", 4369), ("unrelated", 4370)):
        write(two, f"/etc/systemd/system/{name}.socket", f"[Socket]\nListenStream={port}")
        write_unit(two, name, f"{SERVE} :::")
        two.require(f"systemctl start {name}.socket")
    assert "admit only its own instances: 4369." in two.require("mesh service add broker -unit mapper")
    assert is_refused(outside, f"{two.address}:4369")
    outside.require(f"{CURL} {two.address}:4370")
    assert call(one, "broker", f"{two.address}:4369") == f"two 4369 {one.address}"
    assert is_refused(outside, f"{two.address}:4369")
    two.require("mesh service remove broker -unit mapper")
    outside.require(f"{CURL} {two.address}:4369")


def test_other_udp_ports_admit_only_the_services_own_instances(hosts):
    one, two, outside = hosts
    for host in hosts:
        write(host, "/srv/udp.py", UDP)
    write_unit(two, "gossip", "ExecStart=python3 /srv/udp.py serve 7946 7947")
    two.require("systemctl start gossip")
    outside.eventually(send := f"python3 /srv/udp.py {two.address} 7946")
    assert "UDP port 7946: all but" in two.require("mesh service add broker -unit gossip -open-port 7947")
    for host in (outside, two):
        assert "refused" in host.run(send)[1]
    outside.require(f"python3 /srv/udp.py {two.address} 7947")
    for host in (one, two):
        host.eventually(f"mesh service run broker {send}")
    outside.require("systemd-run python3 /srv/udp.py serve 7948")
    two.eventually(f"mesh service run broker python3 /srv/udp.py {outside.address} 7948")
    two.require("mesh service remove broker -unit gossip")
    outside.require(send)


def test_a_socket_unit_that_accepts_by_itself_is_open_only_if_the_command_says_so(hosts):
    _, two, outside = hosts
    write(two, "/etc/systemd/system/greeter.socket", "[Socket]\nListenStream=7000\nAccept=yes")
    write_unit(two, "greeter@", "StandardInput=socket\nExecStart=echo hello")
    two.require("systemctl start greeter.socket")
    for flags in ("", "-port 7000"):
        assert "has Accept=yes" in two.run(f"mesh service add greeter -unit greeter@ {flags}")[1]
    two.require("mesh service add greeter -unit greeter@ -open-port 7000")
    greet = f"timeout 30 cat </dev/tcp/{two.address}/%d"
    assert "hello" in outside.require(f"bash -c '{greet % 7000}'")
    two.require("sed -i s/7000/7001/ /etc/systemd/system/greeter.socket && systemctl daemon-reload")
    two.require("systemctl restart greeter.socket")
    assert "hello" not in outside.run(f"bash -c '{greet % 7001}'")[1]
    two.require("mesh service remove greeter && systemctl reset-failed")


def test_the_port_of_ssh_is_not_closed_unnamed(hosts):
    _, two, outside = hosts
    write_unit(two, "shell", "ExecStart=python3 /srv/server.py :22")
    two.require("systemctl start shell")
    outside.eventually(f"{CURL} {two.address}:22")
    assert "lock you out" in two.run("mesh service add shell -unit shell -yes")[1]
    two.require("mesh service add shell -unit shell -open-port 22")
    outside.require(f"{CURL} {two.address}:22")


def test_a_port_on_loopback_does_not_see_its_callers_as_localhost(hosts):
    one, two, _ = hosts
    write_unit(two, "forge", f"{SERVE} 127.0.0.1:3000 :3001 {two.address}:3002")
    two.require("systemctl start forge")
    two.eventually(f"{CURL} {two.address}:3002")
    assert "appear as 192.0.0.171" in two.require(
        "mesh service add forge -unit forge -port 3000,3001,3002 -callers web"
    )
    for port in (3000, 3001, 3002):
        assert call(one, "web", f"forge:{port}") == f"two {port} 192.0.0.171"
    assert is_refused(two, f"{two.address}:3002")


def test_the_exception_for_all_other_ports_is_listed_and_outlasts_a_repeated_command(hosts):
    _, two, outside = hosts
    two.require("mesh service add broker -open-port others")
    two.require(f"mesh service add broker -unit broker -port {AMQP},{STREAM}")
    outside.require(f"{CURL} {two.address}:{ADMIN}")
    assert is_refused(outside, f"{two.address}:{AMQP}")
    report = two.eventually("mesh check; true", "its other ports are open")
    two.require(re.findall(r"to close them, run: (mesh service add [-\w =.]+false)", report)[0])
    assert is_refused(outside, f"{two.address}:{ADMIN}")


def test_peers_keep_their_access_without_a_server_and_without_the_agent(hosts):
    """`one` is the server. A unit makes the calls, because a command needs an agent."""
    one, two, outside = hosts
    write_unit(one, "peer", f"Type=oneshot\nExecStart={CURL} {two.address}:{PEERS}")
    one.require("mesh service add broker -unit peer")
    one.eventually("systemctl reset-failed; systemctl start peer")
    for host in (one, two):
        host.require("systemctl stop mesh")
        two.require("systemctl restart broker")
        one.eventually("systemctl reset-failed; systemctl start peer")
        assert is_refused(outside, f"{two.address}:{PEERS}")


def test_an_upgrade_from_open_ports_cuts_no_client_and_lists_the_command_that_closes_them():
    with workload_hosts("host", release=WITH_OPEN_PORTS, without_mesh=["outside"]) as (host, outside):
        write(host, "/srv/server.py", SERVER)
        write_unit(host, "broker", f"{SERVE} :{AMQP} :{STREAM} :{ADMIN}")
        host.require(f"systemctl start broker && mesh service add broker -unit broker -port {AMQP} -callers web")
        host.require(INSTALL_STOPPED)
        report = host.eventually("mesh check; true", f"without mTLS or intentions ({STREAM}, {ADMIN})")
        assert outside.require(f"{CURL} {host.address}:{ADMIN}") == f"host {ADMIN} {outside.address}"
        write(host, "expected.yaml", "Kind: expectations\nExpect: ['nothing but web may call broker']")
        host.eventually("! mesh diff -f expected.yaml", f"open port ({ADMIN}, {STREAM})")

        host.require(f"mesh service add broker -port {AMQP},{STREAM}")
        host.eventually(f"mesh service run web {CURL} broker:{STREAM}", f"host {STREAM} ")
        outside.require(f"{CURL} {host.address}:{ADMIN}")
        host.require(re.findall(r"to close them, run: (mesh service add [-\w =.]+false)", report)[0])
        assert is_refused(outside, f"{host.address}:{ADMIN}")
