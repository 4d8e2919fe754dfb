"""The scheduled check is quick while nothing changes, and still reports each problem in its second run."""

import json

import pytest

from tests.packages.machines import COMPOSE_ROOT
from tests.packages.workload_hosts import (
    IMAGE,
    INSTALL,
    PREVIOUS_RELEASE,
    RECEIVER,
    install_release,
    workload_hosts,
    write,
)
from tests.support.agents.processes import wait_until

pytestmark = pytest.mark.turn(2, of=3)

COMPOSE = """services:
  web: {image: busybox, init: true, command: httpd -f, labels: {mesh.port: "80"}}
  job: {image: busybox, init: true, command: sleep 1d}"""
LAST_CALLER = "(docker exec job timeout 5 wget -q web || true) |& grep -c 404 && docker logs --tail 1 web"
STAMP = "stat -c %y /run/mesh-check/baseline"
SIGNAL = "systemctl kill --signal={} {}"  # also to the watchdog's process, so that nothing restarts the unit
FAULTS = {
    "dead container": (
        "kill -KILL $(docker inspect -f {{.State.Pid}} shop-web-1)",
        "docker start shop-web-1",
        "shop-web",
    ),
    "disabled unit": ("systemctl disable mesh", "systemctl enable mesh", "mesh.service"),
    "lost runtime": ("mv /etc/docker/daemon.json .", "mv daemon.json /etc/docker", "Docker"),
    "stopped root process": (
        "systemctl stop mesh-workloads",
        "systemctl start mesh-workloads",
        "mesh-workloads.service",
    ),
    "frozen root process": (
        SIGNAL.format("STOP", "mesh-workloads"),
        SIGNAL.format("CONT", "mesh-workloads"),
        "mesh-workloads.service",
    ),
    "stopped agent": ("systemctl stop mesh", "systemctl start mesh", "mesh.service"),
    "frozen agent": (SIGNAL.format("STOP", "mesh"), SIGNAL.format("CONT", "mesh"), "mesh.service"),
}


def schedule(host):
    host.require(f"set -e; {RECEIVER}; systemctl enable --now docker; {IMAGE}; mkdir shop")
    host.eventually("mesh check -schedule -notify-url http://127.0.0.1:7000/hook -ping-url http://127.0.0.1:7000/ping")


@pytest.fixture(scope="module")
def host():
    with workload_hosts("host1", root=COMPOSE_ROOT) as (started,):
        schedule(started)
        write(started, "shop/compose.yaml", COMPOSE)
        started.require("cd shop && mesh compose add && docker compose up -d")
        started.require("systemctl stop mesh-check.timer")
        yield started


def run_is_quick(host):
    before = host.run(STAMP)
    host.run("systemctl start mesh-check")
    return before[0] == 0 and host.run(STAMP) == before


def settle(host):
    wait_until(lambda: run_is_quick(host), timeout_s=120, why=lambda: host.run("journalctl -u mesh-check -n30"))


def take_received(host):
    """Return the number of pings, and the last result for each name."""
    lines = host.require("cat /srv/received && : >/srv/received").splitlines()
    messages = [json.loads(line.removeprefix("/hook")) for line in lines if line.startswith("/hook")]
    return len(lines) - len(messages), {row["name"]: row["result"] for body in messages for row in body["findings"]}


@pytest.mark.parametrize("fault", FAULTS)
def test_a_fault_ends_the_quick_runs_and_is_sent_by_the_second_run(host, fault):
    cause, repair, name = FAULTS[fault]
    settle(host)
    take_received(host)
    host.require("systemctl start mesh-check")
    assert take_received(host) == (1, {})
    host.require(cause)
    try:
        if fault == "dead container":
            host.eventually("(mesh check || true) | grep shop-web")
        assert [run_is_quick(host), run_is_quick(host)] == [False, False]
        level = take_received(host)[1][name]
        if fault in ("dead container", "disabled unit", "lost runtime"):
            settle(host)
            take_received(host)
            assert run_is_quick(host)
            assert take_received(host) == (int(level == "warning"), {})
    finally:
        host.require(repair)
    host.eventually("mesh check")
    settle(host)
    assert take_received(host)[1][name] == "cleared"


def test_a_receiver_that_is_down_gets_the_message_later(host):
    settle(host)
    rule = "add table ip t; add chain ip t c { type filter hook input priority 0; }; add rule ip t c tcp dport 7000"
    host.require(f"nft '{rule} reject with tcp reset'")
    assert not run_is_quick(host)
    host.require("systemctl disable mesh")
    assert not any(run_is_quick(host) for _ in range(3))
    for flag in ("-ping-url", "-notify-url"):
        host.eventually("journalctl -p warning -t mesh", f"cannot reach {flag}")
    host.require("nft delete table ip t")
    settle(host)
    assert take_received(host)[1]["mesh.service"] == "warning"
    host.require("systemctl enable mesh")


def test_a_rollback_and_an_upgrade_keep_the_timer_and_the_callers_addresses():
    with workload_hosts("server", "client", release=PREVIOUS_RELEASE) as (server, client):
        for host in (server, client):
            host.require(INSTALL)
        schedule(client)
        client.require("""set -e; mesh workloads enable; run="docker run -d --runtime mesh --stop-timeout 1"
            $run --name web -l mesh.service=web -l mesh.port=80 busybox httpd -fvv
            $run --name job -l mesh.service=job busybox sleep 1d""")
        server.require("mesh intention create job web")
        caller = client.require("docker inspect -f '{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}' job")
        client.eventually(LAST_CALLER, caller)
        settle(client)
        install_release(client, PREVIOUS_RELEASE)
        client.require("systemctl is-active mesh-check.timer && systemctl start mesh-check && docker restart web")
        client.eventually(LAST_CALLER, caller)
        client.require(f"{INSTALL} && systemctl is-active mesh-check.timer && docker restart web")
        client.eventually(LAST_CALLER, caller)
        settle(client)
