"""Hosts join a cluster by a seed address, each in a network namespace of its own."""

import json
import re
import shutil
import signal

import pytest

from mesh.state.backups.encryption import is_recovery_key
from tests.e2e.plain_hosts import FOUNDER, NO_FIRST_HOUR, network, tls_status, wait_until_closed
from tests.support.agents.processes import AgentProcess, Cluster, wait_until
from tests.support.host.namespaces import needs_namespaces
from tests.support.host.needs import needs_history
from tests.tools.record_release import RELEASES, checkout

pytestmark = needs_namespaces

APPROVAL = re.compile(r"mesh join-token approve -node=\S+ -key=[\w-]{22}( -role=server)?")


@pytest.fixture
def net(tmp_path):
    with network(tmp_path, 6) as made:
        yield made


@pytest.fixture
def server(net):
    """The only server of a cluster whose first hour is over."""
    agent = net.start("s1", 0, *FOUNDER, NO_FIRST_HOUR)
    wait_until_closed(agent)
    return agent


def approval_of(agent):
    return wait_until(lambda: APPROVAL.search(agent.log.read_text()), why=agent.log.read_text)[0]


def voters(agent):
    return len(json.loads(agent.get("/v1/status/peers") or b"[]"))


def test_three_servers_and_three_clients_form_a_closed_cluster_with_a_client_as_their_seed(net):
    agents = [net.start("c1", 0)]
    agents += [net.start(f"s{number}", number, "-server", "-bootstrap-expect=3", net.seed(0)) for number in (1, 2, 3)]
    agents.append(net.start("c2", 4, net.seed(0)))
    wait_until_closed(agents[1])
    agents.append(net.start("c3", 5, net.seed(0)))
    for agent in agents:
        agent.wait_ready()
        wait_until(lambda agent=agent: len(agent.living()) == len(agents), why=agent.log.read_text)
    assert voters(agents[0]) == 3
    (pool,) = json.loads(agents[0].get("/v1/operator/keyring"))
    assert list(pool["PrimaryKeys"].values()) == [len(agents)]
    assert not tls_status(agents[0])["Waiting"]
    assert not tls_status(agents[0])["Approvals"]


def test_a_late_host_waits_and_joins_by_itself_after_one_approval(net, server):
    late = net.start("late", 1, net.seed(0))
    command = approval_of(late)
    assert command in server.mesh("mesh check", status=None)
    assert command in late.mesh("mesh check", status=None)
    assert command in late.mesh("mesh status")
    assert late.mesh(f"mesh join {server.host.address}", status=1).rstrip().endswith(command)  # ready to be copied
    assert (server.living(), late.living()) == ({"s1"}, {"late"})
    wait_until((late.data_dir / "agent-identity.json").exists)
    late.kill()
    late.start()  # with the same key
    for mistaken in (
        command.replace("-node=late", "-node=lane"),
        f"mesh join-token approve -node=late -key={'k' * 22}",
    ):
        output = server.mesh(mistaken)
        assert "no host with this name, key and role is waiting" in output
        assert command in output
    assert "joins within seconds" in server.mesh(command)
    late.wait_ready()
    listed = server.mesh("mesh join-token list")
    assert "k" * 22 in listed
    assert command.rpartition("=")[2] not in listed
    assert not tls_status(server)["Waiting"]


def test_the_gossip_key_and_a_members_join_admit_clients_and_no_server(net, server):
    (key,) = json.loads(server.get("/v1/operator/keyring"))[0]["Keys"]
    scaled, named = net.start("scaled", 1, net.seed(0), f"-encrypt={key}"), net.start("named", 2)
    second = net.start("s2", 3, "-server", net.seed(0), f"-encrypt={key}")
    scaled.wait_ready()
    wait_until(named.members)
    scaled.mesh(f"mesh join {named.host.address}")
    named.wait_ready()
    command = approval_of(second)
    assert voters(server) == 1
    for attempt in (command, "mesh join-token create -role=server", "mesh tls prefer"):
        assert "run it on a server" in scaled.mesh(attempt, status=1)


def test_an_operator_adds_and_ends_a_network_and_the_gossip_key(server):
    for flag, entry_id in (("-network=10.78.0.0/24", "network:10.78.0.0/24"), ("-gossip-key", "key:client")):
        assert server.mesh(f"mesh admission add {flag}").startswith(f"{entry_id} admits any host")
        assert entry_id in server.mesh("mesh admission list")
        server.mesh(f"mesh admission end {entry_id}")
        assert entry_id not in server.mesh("mesh admission list")
    assert "must be a CIDR" in server.mesh("mesh admission add -network=10.78.0.1/24", status=1)


def test_forgetting_the_agent_ca_first_lists_the_join_tokens_that_name_it(server):
    token_id = server.mesh("mesh join-token create").split(".")[3]
    assert token_id not in server.mesh("mesh tls rotate")
    assert f"Forgetting the old CA cuts:\n  joining by {token_id}" in server.mesh("mesh tls rotate -forget")


def test_a_wiped_server_that_no_retry_join_yields_needs_an_approval_even_in_the_first_hour(net):
    fast = '-hcl=autopilot { server_stabilization_time = "0s" }'
    servers = [net.start(f"s{n}", n, "-server", "-bootstrap-expect=3", net.seed(0), fast) for n in range(3)]
    first, wiped = servers[0], servers[2]
    wait_until_closed(first)
    wiped.kill()
    shutil.rmtree(wiped.data_dir)
    wiped.start()
    command = approval_of(wiped)
    first.wait_ready()
    first.mesh(command)
    wiped.wait_ready()

    def votes():
        rows = json.loads(first.get("/v1/operator/raft/configuration") or '{"Servers": []}')["Servers"]
        return (wiped.data_dir / "node-id").read_text().strip() in [row["ID"] for row in rows if row["Voter"]]

    wait_until(votes, why=wiped.log.read_text)


def test_a_host_that_was_off_while_the_cluster_closed_returns(net):
    server = net.start("s1", 0, *FOUNDER, NO_FIRST_HOUR, "-hcl=open_admission = true")
    client = net.start("c1", 1, net.seed(0))
    wait_until((client.data_dir / "agent-identity.json").exists, why=client.log.read_text)
    assert [tls_status(server)[name] for name in ("Required", "GossipEncrypted")] == [False, False]
    client.mesh("mesh leave")
    client.running.wait()
    wait_until(lambda: b'"c1"' not in server.get("/v1/catalog/nodes"))
    server.stop()
    server.flags = server.flags[:-1]
    server.start()
    wait_until_closed(server)
    client.start()
    client.wait_ready()
    assert server.living() == {"s1", "c1"}


@needs_history
def test_a_client_rolls_back_to_the_previous_release(net, server):
    client = net.start("c1", 1, net.seed(0))
    server.mesh(approval_of(client))
    client.wait_ready()
    client.stop()
    client.run_from(checkout(RELEASES[-1]))
    client.start()
    client.wait_ready()


def test_a_datacenter_joins_once_a_server_names_it_and_stays_after_a_restart(net, server):
    joins = f"-retry-join-wan={server.host.address}", "-retry-interval-wan=1s"
    other = net.start("s2", 1, *FOUNDER, "-datacenter=dc2", NO_FIRST_HOUR, *joins)
    wait_until_closed(other)
    command = f"mesh join -wan {other.host.address}"
    other.wait_for_log(command)
    assert server.living("?wan=1") == {"s1.dc1"}
    server.mesh(command)
    server.put("/v1/kv/key", "value")
    wait_until(lambda: other.get("/v1/kv/key?dc=dc1"), why=other.log.read_text)
    server.stop()
    server.start()
    wait_until(lambda: server.get("/v1/catalog/nodes?dc=dc2"), why=server.log.read_text)
    wait_until(lambda: other.get("/v1/kv/key?dc=dc1"), why=other.log.read_text)


def test_after_a_rebuild_another_machine_reports_it_and_a_join_moves_it(net):
    server, client = net.start("s1", 0, *FOUNDER), net.start("c1", 1, net.seed(0))
    client.wait_ready()
    client.put("/v1/agent/service/register", {"Name": "api", "Port": 9001})
    wait_until_closed(server)
    server.kill()
    shutil.rmtree(server.data_dir)
    server.start()
    command = f"mesh join {server.host.address}"
    client.wait_for_log(f"as after a rebuild; to move this agent there, run `{command}`")
    assert command in client.mesh("mesh check", status=None)
    assert server.living() == {"s1"}
    client.mesh(command)
    client.wait_ready()
    wait_until(lambda: b'"api"' in server.get("/v1/catalog/services"), why=client.log.read_text)


def test_a_client_on_the_same_machine_follows_a_restarted_development_server(tmp_path):
    server = AgentProcess("dev", tmp_path, "-dev")
    client = AgentProcess("c1", tmp_path, f"-retry-join={server.address}", "-proxy-workers=1")
    cluster = Cluster([server], [client])

    def roots(agent):
        return json.loads(agent.get("/v1/agent/connect/ca/roots") or b"{}").get("ActiveRootID")

    try:
        for agent in cluster.agents:
            agent.start()
        cluster.wait_ready()
        client.register("api", 8080, sidecar_port=21000)
        former = wait_until(lambda: roots(client))
        wait_until_closed(server)
        server.stop(signal.SIGINT)
        server.start()
        wait_until(lambda: b'"api"' in server.get("/v1/catalog/services"), why=client.log.read_text)
        wait_until(lambda: roots(client) == roots(server) != former, why=client.log.read_text)
        client.wait_for_proxies()
    finally:
        cluster.close()


def test_a_restore_into_a_new_cluster_keeps_encrypting_with_the_recovery_key(net, server, tmp_path):
    file = tmp_path / "backup.snap"
    assert "upgrade" not in server.mesh(f"mesh snapshot save {file}")
    created = server.mesh("mesh snapshot key -create")
    assert "previous key" not in created
    (key,) = filter(is_recovery_key, created.split())
    server.mesh(f"mesh snapshot save {file}")
    restore = f"mesh snapshot restore {file} -recovery-key={key}"
    assert "Keep the previous key" in server.mesh("mesh snapshot key -rotate")
    assert "encrypts its backups" not in server.mesh(restore)
    server.kill()
    shutil.rmtree(server.data_dir)
    server.start()
    wait_until_closed(server)
    assert "encrypts its backups" in server.mesh(restore)
    assert key in server.mesh("mesh snapshot key")
