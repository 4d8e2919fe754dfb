"""When Mesh's own parts fail, they are restarted, `mesh check` names them, and the applications can leave."""

import json
import os
import re
import subprocess
import time
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.packages.journal import WATCHDOG
from tests.packages.machines import COMPOSE_ROOT, LONG_WAIT_S, machines
from tests.packages.twin.events import PARTS
from tests.packages.workload_hosts import IMAGE, INSTALL, RCLONE, RECEIVER, printed_after, write, write_unit
from tests.support import crashes
from tests.support.agents.processes import wait_until
from tests.support.host.needs import needs_packages

pytestmark = [needs_packages, pytest.mark.turn(1, of=3)]

COMPOSE = """services:
  web: {image: busybox, init: true, restart: always, command: httpd -f -h /data, volumes: ["data:/data"],
    labels: {mesh.port: "80", mesh.check: /}}
  job: {image: busybox, init: true, restart: always, command: sleep 1d}
volumes: {data: {}}"""
CALL = "docker exec shop-job-1 timeout 3 wget -qO- web"
SITE = "curl -fskm3 --connect-to ::127.0.0.1: https://shop.example"
CERTIFICATE = (
    "openssl req -x509 -newkey rsa:2048 -nodes -keyout k -out c -subj /CN=s -addext subjectAltName=DNS:shop.example"
)
EXPOSE = "mesh expose shop-web -host shop.example -cert c -key k"
BROKEN_AGENT = "echo { >/etc/mesh.d/broken.json && systemctl restart --no-block mesh"
RESTARTS = "systemctl show -P NRestarts mesh mesh-workloads"
RUNS = "/srv/check-runs"  # one byte for each finished run of the scheduled check
# The pause follows the end of a run, so that claims have time to spread on a busy machine too.
FREQUENT_CHECKS = {
    "mesh-check.timer": "[Timer]\nOnActiveSec=\nOnActiveSec=10s\nOnUnitInactiveSec=10s",
    "mesh-check.service": f"[Service]\nExecStopPost=sh -c 'echo >>{RUNS}'",
}


@contextmanager
def cluster_of(count):
    names = [f"host{number + 1}" for number in range(count)]
    with machines(names, Path(os.environ["MESH_PACKAGES"]), COMPOSE_ROOT, has_data_disk=count == 2) as started:
        server, *clients = started.values()
        for host in started.values():
            host.require(f"echo nameserver 127.0.0.1 >/etc/resolv.conf && {INSTALL}")
        server.require(f"mesh init -address {server.address}")
        token = re.findall(r"mesh1\.\S+", server.require(f"mesh join-token create -uses {count - 1} -services '*'"))[0]
        for client in clients:
            client.require(f"mesh join {token}")
        yield started


def deploy(host):
    host.require(f"set -e; systemctl enable --now docker; {IMAGE}; mkdir shop; echo unit >/srv/index.html")
    write(host, "shop/compose.yaml", COMPOSE)
    host.require("cd shop && mesh compose add && docker compose up -d")
    host.require(f"docker exec shop-web-1 sh -c 'echo stored >/data/index.html' && {CERTIFICATE} && {EXPOSE}")
    for name, port in (("first", 9001), ("second", 9002)):
        write_unit(host, name, f"ExecStart=busybox httpd -f -h /srv -p {port}")
        host.require(
            f"systemctl enable --now {name} && mesh service add {name} -port {port} -unit {name} -callers shop-job"
        )
    host.eventually(SITE, "stored")


@pytest.fixture(scope="module")
def hosts():
    with cluster_of(2) as started:
        deploy(started["host2"])
        yield started


def first_finding(host, pattern):
    """Wait until the first finding matches, and return its fix."""
    output = host.eventually(
        f"mesh check >/run/findings; cat /run/findings; head -1 /run/findings | grep -qE '{pattern}'",
        timeout_s=LONG_WAIT_S,
    )
    assert not re.search("firewall|open port", output)
    return output.splitlines()[0].rpartition(" -> ")[2]


def wait_until_healthy(host):
    host.eventually(SITE, "stored")
    host.eventually("mesh check")


def is_open(host, port):
    return host.run(f"curl -fsm2 127.0.0.1:{port}") == (0, "unit")


@pytest.mark.parametrize("unit", ["mesh-workloads", "mesh"])
def test_a_frozen_process_is_replaced(hosts, unit):
    host, started_s = hosts["host2"], time.monotonic()
    crashes.expect(WATCHDOG, source=f"host2 {unit}.service", count_max=2)
    host.require(f"systemctl kill --kill-whom=main --signal=STOP {unit}")
    host.eventually(f"journalctl -qu {unit} | grep -q 'Watchdog timeout' && systemctl is-active {unit}")
    assert "is now critical" not in host.require(f"journalctl -u mesh --since=-{time.monotonic() - started_s:.0f}s")
    host.require("docker restart shop-job-1")
    host.eventually(CALL, "stored")
    print(f"calls and starts work {time.monotonic() - started_s:.0f} s after {unit} froze")
    assert "most recent call first" in host.require(f"journalctl -u {unit}")
    assert (
        f"{unit}.service: systemd has restarted the unit within the last hour (watchdog)" in host.run("mesh check")[1]
    )


def test_a_paused_host_restarts_nothing(hosts):
    host = hosts["host2"]
    before = host.require(RESTARTS)
    pids = subprocess.check_output(["pgrep", "--ns", str(host.init_pid), "--nslist", "pid"], text=True).split()
    assert str(os.getpid()) not in pids
    subprocess.run(["kill", "-STOP", *pids], check=False)  # a short process may have ended
    time.sleep(30)  # the clock runs on, beyond WatchdogSec
    subprocess.run(["kill", "-CONT", *pids], check=False)
    wait_until_healthy(host)
    assert host.require(RESTARTS) == before


CAUSES = {
    "server_link": ("host2", "leader: all servers are down or unreachable", "restore the network"),
    "server_agent": ("host1", "mesh.service: the unit is stopped", "systemctl start mesh"),
    "server_disk": ("host1", "disk: ", "free up space"),
    "client_agent": ("host2", "mesh.service: the unit is stopped", "systemctl start mesh"),
    "root_process": ("host2", "mesh-workloads.service: the unit is stopped", "systemctl start mesh-workloads"),
    "client_address": ("host2", "address: this host does not have", "bring up the VPN or interface"),
    "client_disk": ("host2", "disk: ", "free up space"),
}


@pytest.mark.parametrize("name", PARTS)
def test_a_missing_part_is_the_first_finding(hosts, name):
    part, (checking, cause, fix) = PARTS[name], CAUSES[name]
    part.set_missing(hosts[part.host], True)
    try:
        assert fix in first_finding(hosts[checking], f"^failure.*{cause}")
    finally:
        part.set_missing(hosts[part.host], False)
    wait_until_healthy(hosts["host2"])


def test_a_lost_runtime_is_reported_before_and_after_dockers_restart(hosts):
    host = hosts["host2"]
    host.require("cd /etc/docker && jq 'del(.runtimes)' daemon.json >new && mv new daemon.json")
    assert first_finding(host, "daemon.json has lost the runtime") == "mesh workloads enable"
    host.require("systemctl restart docker")
    assert "`mesh workloads enable`, and start the containers" in first_finding(host, "it has lost the runtime")
    host.require("mesh workloads enable && cd shop && docker compose up -d")
    wait_until_healthy(host)


def test_an_expired_certificate_is_the_first_finding(hosts):
    host = hosts["host2"]
    host.require(f"{CERTIFICATE} -not_after $(date -ud '+25 seconds' +%Y%m%d%H%M%SZ) && {EXPOSE}")
    try:
        assert "mesh expose" in first_finding(host, "^failure.*shop.example.*expired")
    finally:
        host.require(f"{CERTIFICATE} && {EXPOSE}")
    wait_until_healthy(host)


def test_a_unit_and_a_site_leave_without_a_server_which_catches_up(hosts):
    server, host = hosts.values()
    server.require("systemctl stop mesh")
    try:
        assert "no gateway here serves" in host.run("mesh expose shop-web -host other.example -remove")[1]
        host.require("mesh expose shop-web -host shop.example -remove")
        host.eventually(f"! {SITE}")
        host.require("systemctl stop mesh-workloads && mesh service remove second")
        assert (is_open(host, 9001), is_open(host, 9002)) == (False, True)
        host.reboot()
        host.eventually(CALL, "stored")
        assert host.run(SITE)[0]
        assert "not stored the removal of second, shop.example" in host.run("mesh check")[1]
    finally:
        server.require("systemctl start mesh")
    host.eventually("! ls /etc/mesh.d/removals/*", timeout_s=LONG_WAIT_S)
    assert not re.search("second|edge|shop.example", server.require("mesh intention list; mesh get httproute || true"))
    host.require(f"{EXPOSE} && mesh service add second -port 9002 -unit second")
    wait_until_healthy(host)


def test_the_stack_leaves_without_a_server_or_an_agent_and_returns(hosts):
    server, host = hosts.values()
    # The file is written once a minute, so it may still have the expired certificate of an earlier test.
    host.eventually("jq -e '(.public_left_s | tonumber) > now + 3600' /var/lib/mesh/expiry.json")
    server.require("systemctl stop mesh")
    try:
        host.require(f"{BROKEN_AGENT} && docker restart shop-web-1")
        first_finding(host, "the agent cannot start: .*broken.json")
        assert re.search("(?s)will stop at.*shop.example.* expires at", host.require("cat /run/findings"))
        status, preview = host.run("mesh workloads leave")
        assert (status, "first.service: port 9001" in preview, is_open(host, 9001)) == (1, True, False)
        print(output := host.require("mesh workloads leave -yes"))
        for command in printed_after(output, "To run") + printed_after(output, "If you need"):
            host.require(command)
        host.require("systemctl stop mesh-workloads && systemctl restart first && docker restart shop-web-1")
        host.eventually(f"ss -Hltn 'sport = 443' | (! grep .) && {CALL}", "stored")
        assert is_open(host, 9001)
    finally:
        server.require("systemctl start mesh")
        host.require("rm /etc/mesh.d/broken.json")
    for command in printed_after(output, "To return") + printed_after(output, "To run"):
        host.require(command)
    wait_until_healthy(host)
    host.eventually(CALL.replace(" web", " first:9001"), "unit")
    assert not is_open(host, 9001)


def test_sidecars_exchange_keys_with_a_peer_that_has_only_x25519mlkem768(hosts, tmp_path):
    server, host = hosts.values()
    build = ["go", "build", "-o", tmp_path / "peer", Path(__file__).with_name("post_quantum.go")]
    subprocess.run(build, env=os.environ | {"CGO_ENABLED": "0"}, check=True)
    subprocess.run(["install", tmp_path / "peer", server.path("/usr/bin/peer")], check=True)
    api = "curl -fsS --oauth2-bearer $(cat /var/lib/mesh/host-token) 127.0.0.1:8500/v1"
    native = json.dumps({"Name": "peer", "Port": 9443, "Connect": {"Native": True}})
    server.require(f"""set -e; {api}/agent/service/register -X PUT -d '{native}'
        {api}/agent/connect/ca/leaf/peer | jq -r '.CertPEM, .PrivateKeyPEM' >leaf.pem
        {api}/agent/connect/ca/roots | jq -r '.Roots[].RootCert' >ca.pem
        systemd-run --same-dir peer serve :9443
        mesh intention create peer first; mesh service add caller -calls peer:9191 -yes""")
    port = server.require(f"{api}/catalog/connect/first | jq '.[0].ServicePort'")
    assert server.require(f"peer call {host.address}:{port}") == "unit"
    server.eventually("curl -sm3 127.0.0.1:9191", "the caller prefers X25519MLKEM768")


def test_a_copy_by_rclone_and_the_recovery_key_replace_a_lost_disk(hosts):
    server, host = hosts.values()
    remote = f":webdav,url='http://{host.address}:7001':"
    settings = {"snapshot_agent": {"copy": {"args": ["rclone", "copy", "--low-level-retries=1", "{file}", remote]}}}
    write(server, "/etc/mesh.d/copy.json", json.dumps(settings))
    server.require(f"{RCLONE} && mesh snapshot key >recovery.key && mesh kv put a kept && systemctl restart mesh")
    host.eventually("(mesh check || true) | grep 'failure.*rclone exited with status.*no backup has been copied'")
    host.require(f"{RCLONE} && mkdir /srv/copies && systemd-run rclone serve webdav --addr :7001 /srv/copies")
    newest = "$(ls copies/* | tail -1) -recovery-key @recovery.key"
    decode = "mesh snapshot decode -recovery-key @recovery.key $(ls copies/* | tail -1)"
    server.eventually(f'rclone copy "{remote}" copies && {decode} | grep -c a2VwdA==', timeout_s=LONG_WAIT_S)
    server.eventually("(mesh check -format json || true) | grep 'has copied.*the last success was'")
    server.require(
        "systemctl stop mesh; systemctl kill mesh; sleep 2; find /var/lib/mesh /etc/mesh.d -mindepth 1 -delete"
    )
    server.require(f"mesh init -address {server.address} -restore {newest}")
    host.eventually("mesh intention check shop-job first")
    assert server.require("mesh kv get a") == "kept"


def test_removing_the_package_announces_the_ports_and_leaves_files_that_start():
    with cluster_of(2) as started:
        deploy(host := started["host2"])
        output = host.require("dpkg --remove mesh")
        assert output.index("first.service: port 9001") < output.index("Open the units' ports")
        assert host.require("ls -A /var/lib/mesh-workloads") == ""  # a mount point
        host.require(f"systemctl restart first && {printed_after(output, 'To run')[0]}")
        host.eventually(CALL, "stored")
        assert is_open(host, 9001)


def schedule_frequent_checks(host, url):
    for unit, settings in FREQUENT_CHECKS.items():
        host.require(f"mkdir -p /etc/systemd/system/{unit}.d")
        write(host, f"/etc/systemd/system/{unit}.d/frequent.conf", settings)
    host.require(f"touch {RUNS} && systemctl daemon-reload")
    host.eventually(f"mesh check -schedule -notify-url {url}/hook -ping-url {url}/{host.name}")


def wait_for_two_runs(hosts):
    """Wait until each running host has made two whole runs. The first to end may have started earlier."""
    wanted = {host: host.path(RUNS).stat().st_size + 3 for host in hosts if host.is_on}

    def behind():
        return [host.name for host, count in wanted.items() if host.path(RUNS).stat().st_size < count]

    wait_until(lambda: not behind(), timeout_s=180, interval_s=1, why=behind)


def test_ten_hosts_send_one_message_about_their_lost_server_and_one_about_its_return():
    with cluster_of(10) as started:
        server, receiver = started["host1"], started["host2"]
        receiver.require(RECEIVER)
        url = f"http://{receiver.address}:7000"

        def titles():
            rows = (line.split(" ", 1) for line in receiver.path("/srv/received").read_text().splitlines())
            return [json.loads(body)["title"].split(": ", 1)[1] for path, body in rows if path == "/hook"]

        for host in started.values():
            schedule_frequent_checks(host, url)
        for event, title in ((server.power_off, "failure: leader"), (server.power_on, "cleared: leader")):
            started_s = time.monotonic()
            event()
            wait_until(lambda title=title: title in titles(), timeout_s=150, interval_s=1, why=titles)
            print(f"{title} after {time.monotonic() - started_s:.0f} s")
            wait_for_two_runs(started.values())
        print(receiver.require("grep hook /srv/received | tail -n +11"))
        assert titles() == ["test"] * 10 + ["failure: leader", "cleared: leader"]
