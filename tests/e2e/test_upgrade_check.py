"""The check that precedes the upgrade of a cluster that was built by hand with the previous release."""

import http.client
import json
import subprocess
import sys
from contextlib import ExitStack, closing

import pytest

from agent.upgrade.change import RELEASE
from mesh.agent_levels import PREVIOUS
from tests.support.agents.processes import READY_S, AgentProcess, Cluster, wait_until
from tests.support.host.needs import needs_history
from tests.support.peers.socket_peers import Application
from tests.tools.record_release import RELEASES, ROOT, checkout

pytestmark = [pytest.mark.extended, needs_history]

OLDER = "member: c1: runs 0.9.0, and would be rejected"


def mesh(agent, *arguments):
    command = [sys.executable, "-m", "agent", *arguments, f"-http-addr={agent.url}"]
    return subprocess.run(command, capture_output=True, text=True, timeout=READY_S, check=False, cwd=ROOT)


def status_of(agent):
    with closing(http.client.HTTPConnection(agent.address, 9191, timeout=READY_S)) as connection:
        try:
            connection.request("GET", "/")
            return connection.getresponse().status
        except OSError, http.client.HTTPException:
            return 0


def restart(agent, sources, *flags):
    if agent.alive:
        agent.stop()
    agent.run_from(sources)
    agent.start(*flags)


@pytest.fixture
def cluster(tmp_path, request):
    released = checkout(getattr(request, "param", RELEASES[-1]))
    settings = {"leave_on_terminate": False, "retry_interval": "1s"}
    given = {"checkout": released, "settings": settings}
    server = AgentProcess("s1", tmp_path, "-server", "-bootstrap", "-proxy-workers=1", **given)
    client = AgentProcess("c1", tmp_path, f"-retry-join={server.gossip_address}", "-proxy-workers=1", **given)
    cluster = Cluster([server], [client])
    try:
        for agent in cluster.agents:
            agent.start()
        cluster.wait_ready()
        yield cluster
    finally:
        cluster.close()


def make_older(client, server):
    """Give the list an entry: run the client with the release before the previous one."""
    # That release cannot obtain the generated gossip key, so the client must have stored it.
    wait_until(lambda: json.loads(server.get("/v1/operator/tls") or b"{}").get("Required"))
    wait_until(lambda: all((client.data_dir / name).exists() for name in ("agent-identity.json", "serf/local.keyring")))
    restart(client, checkout(RELEASES[-2]))
    wait_until(lambda: OLDER in mesh(server, "upgrade", "check").stdout)


def test_an_upgrade_from_the_previous_release_needs_no_step(cluster):
    (server,), (client,) = cluster.servers, cluster.clients
    with ExitStack() as stack:
        stack.callback(Application(server.address, 8080).stop)
        server.register("api", 8080, sidecar_port=21000)
        client.register("web", 8081, sidecar_port=21000, upstreams={"api": 9191})
        wait_until(lambda: status_of(client) == 200)
        listed = mesh(server, "upgrade", "check", "-format=json")
        assert (listed.returncode, json.loads(listed.stdout)) == (0, {"Changes": [], "MayProceed": True})

        (server.data_dir / "upgrade-check").unlink()  # as if the operator had skipped the command
        restart(server, ROOT)
        cluster.wait_ready()
        assert mesh(server, "upgrade", "check").stdout == "This host may be upgraded.\n"
        for sources in (None, ROOT, checkout(RELEASES[-1])):  # the client before its upgrade, after it, and rolled back
            if sources:
                restart(client, sources)
                client.wait_ready()
            client.wait_for_proxies()
            wait_until(lambda: status_of(client) == 200)


def test_a_server_is_upgraded_only_after_the_changes_are_accepted(cluster):
    (server,), (client,) = cluster.servers, cluster.clients
    assert "run it there as root" in mesh(client, "upgrade", "check", "-accept").stderr
    make_older(client, server)
    listed = mesh(server, "upgrade", "check", "-format=json")
    assert listed.returncode == 1, listed.stderr
    assert [(change["Kind"], change["Subject"]) for change in json.loads(listed.stdout)["Changes"]] == [
        ("member", "c1")
    ]

    server.stop()
    origin = (server.data_dir / "raft/origin.json").read_text()
    restart(server, ROOT)
    assert server.running.wait(READY_S) == 1
    assert OLDER in server.log.read_text()
    assert (server.data_dir / "raft/origin.json").read_text() == origin
    restart(server, checkout(RELEASES[-1]))
    cluster.wait_ready()

    assert mesh(server, "upgrade", "check", "-accept").returncode == 0
    restart(server, ROOT)
    server.wait_ready()


@pytest.mark.parametrize("cluster", [RELEASES[-2]], indirect=True)
def test_a_running_cluster_cannot_skip_a_release(cluster):
    (server,) = cluster.servers
    listed = mesh(server, "upgrade", "check")
    assert (listed.returncode, f"install {PREVIOUS.name} first" in listed.stderr) == (1, True)
    restart(server, ROOT)
    assert server.running.wait(READY_S) == 1
    assert f"install {PREVIOUS.name} there first" in server.log.read_text()
    restart(server, checkout(RELEASES[-2]))
    cluster.wait_ready()


def test_a_member_that_does_not_respond_is_unknown_until_that_is_accepted(cluster):
    (server,), (client,) = cluster.servers, cluster.clients
    wait_until(lambda: len(json.loads(server.get("/v1/health/state/passing"))) == 2)
    server.stop()
    client.kill()
    restart(server, ROOT, "-accept-upgrade=0.1.0")
    assert server.running.wait(READY_S) == 1
    assert "unknown: c1: its release is not known" in server.log.read_text()
    restart(server, ROOT, f"-accept-upgrade={RELEASE}")
    server.wait_ready()


def test_replacement_servers_leave_again_until_the_changes_are_accepted(cluster, tmp_path):
    (server,), (client,) = cluster.servers, cluster.clients
    make_older(client, server)
    flags = "-server", f"-retry-join={server.gossip_address}", "-proxy-workers=1"
    batch = [AgentProcess(name, tmp_path, *flags) for name in ("s2", "s3")]
    cluster.servers += batch
    for new in batch:
        new.start()
    for new in batch:
        assert new.running.wait(READY_S) == 1
        assert OLDER in new.log.read_text()

    def raft_servers():
        return [row["Node"] for row in json.loads(server.get("/v1/operator/raft/configuration"))["Servers"]]

    wait_until(lambda: server.writes() and raft_servers() == ["s1"])
    batch[0].start(f"-accept-upgrade={RELEASE}")
    wait_until(lambda: "s2" in raft_servers())


def test_an_acceptance_ends_when_the_earlier_release_starts_again(cluster):
    (server,), (client,) = cluster.servers, cluster.clients
    make_older(client, server)
    assert [mesh(server, "upgrade", "check", *flags).returncode for flags in (["-accept"], [])] == [0, 0]
    restart(server, checkout(RELEASES[-1]))
    cluster.wait_ready()
    wait_until(lambda: mesh(server, "upgrade", "check").stdout.endswith("-accept\n"))


def test_an_acceptance_covers_only_the_entries_that_were_listed(cluster):
    (server,), (client,) = cluster.servers, cluster.clients
    assert mesh(server, "upgrade", "check", "-accept").returncode == 0
    make_older(client, server)
    assert mesh(server, "upgrade", "check").returncode == 1
    restart(server, ROOT)
    assert server.running.wait(READY_S) == 1


def test_a_damaged_log_is_reported_in_one_line(cluster):
    (server,) = cluster.servers
    server.stop()
    (server.data_dir / "raft/raft.db").write_bytes(b"damaged" * 1000)
    restart(server, ROOT)
    assert server.running.wait(READY_S) == 1
    assert server.log.read_text().splitlines()[-1].startswith("mesh agent: ")


def test_the_packages_check_passes_a_client_and_can_accept_for_a_silent_server(cluster, tmp_path):
    (server,), (client,) = cluster.servers, cluster.clients
    server.stop()

    def check(agent, *flags):
        settings = {"server": agent is server, "data_dir": str(agent.data_dir), "client_addr": agent.address}
        (config := tmp_path / "package.json").write_text(json.dumps(settings | {"bind_addr": agent.address}))
        command = [sys.executable, "-m", "agent", "upgrade", "check", f"-config-dir={config}", *flags]
        return subprocess.run(command, capture_output=True, text=True, timeout=READY_S, check=False, cwd=ROOT)

    assert check(client).returncode == 0
    failed = check(server)
    assert (failed.returncode, server.address in failed.stderr, "-accept" in failed.stderr) == (1, True, True)
    assert [check(server, "-accept").returncode, check(server).returncode] == [0, 0]
