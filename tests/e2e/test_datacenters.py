"""Two datacenters of one real server each, and a client agent of the first: what is asked here is answered there."""

import base64
import json
import threading

import dns.message
import dns.query
import pytest

from tests.e2e.commands import run_mesh
from tests.support.agents.processes import READY_S, AgentProcess, wait_until

pytestmark = pytest.mark.extended

DNS_PORT = 8600
# Frequent probes yield coordinates sooner. The multiplier keeps a slow server from being declared failed by them.
SETTINGS = {"gossip_wan": {"probe_interval": "1s", "probe_timeout": "800ms", "suspicion_mult": 30}}


@pytest.fixture(scope="module")
def agents(tmp_path_factory):
    """The server of dc1, a client there, and the server of dc2; their gossip is encrypted."""
    folder = tmp_path_factory.mktemp("datacenters")
    common = (f"-encrypt={base64.b64encode(bytes(16)).decode()}", f"-dns-port={DNS_PORT}", "-proxy-workers=1")
    server = (*common, "-server", "-bootstrap-expect=1")
    here = AgentProcess("here", folder, *server, settings=SETTINGS)
    joining = (f"-retry-join={here.gossip_address}", "-retry-interval=1s", "-hcl=translate_wan_addrs = true")
    client = AgentProcess("client", folder, *common, *joining)
    federating = ("-datacenter=dc2", f"-retry-join-wan={here.address}", "-retry-interval-wan=1s")
    there = AgentProcess("there", folder, *server, *federating, settings=SETTINGS)
    made = (here, client, there)
    try:
        for agent in made:
            agent.start()
        for agent in made:
            agent.wait_ready()
        wait_until(lambda: json.loads(client.get("/v1/catalog/datacenters") or "[]") == ["dc1", "dc2"])
        service = {"Datacenter": "dc2", "Node": "w2", "Address": "10.2.0.1", "Service": {"Service": "web", "Port": 80}}
        client.put("/v1/catalog/register", service)
        yield made
    finally:
        for agent in made:
            agent.kill()
            agent.kill_workers()


def ask(agent: AgentProcess, name: str) -> tuple[int, set[str]]:
    """The answer's code and its addresses."""
    response = dns.query.udp(dns.message.make_query(name, "A"), agent.address, port=DNS_PORT, timeout=20)
    return response.rcode(), {str(item) for records in response.answer for item in records}


def places(agent: AgentProcess) -> list[tuple[str, str]]:
    """Each datacenter whose coordinates are known, and the first server there."""
    response = json.loads(agent.get("/v1/coordinate/datacenters"))
    return [(one["Datacenter"], one["Coordinates"][0]["Node"]) for one in response]


def test_each_datacenter_has_its_own_state_and_every_agent_reaches_both(agents):
    here, client, there = agents
    assert run_mesh(client, "kv", "put", "-datacenter=dc2", "key", "over there").stdout
    assert there.get("/v1/kv/key?raw") == b"over there"
    assert here.get("/v1/kv/key") == b""
    for agent in (here, client):
        for consistency in ("", "&stale", "&consistent", "&cached"):
            rows = json.loads(agent.get(f"/v1/health/service/web?dc=dc2{consistency}"))
            assert [(row["Node"]["Node"], row["Node"]["Datacenter"]) for row in rows] == [("w2", "dc2")]
        assert agent.get("/v1/catalog/service/web") == b"[]"
        assert json.loads(agent.get("/v1/status/leader?dc=dc2")) == there.rpc_address
        assert json.loads(agent.get("/v1/operator/raft/configuration?dc=dc2"))["Servers"][0]["Node"] == "there"
        assert agent.request("GET", "/v1/kv/key?dc=dc9") == (500, b"No path to datacenter")
        assert agent.request("GET", "/v1/snapshot?dc=dc2")[0] == 403  # without ACLs, it needs a server of dc2


def test_the_coordinates_of_each_datacenter_are_known_everywhere(agents):
    here, client, _ = agents
    wait_until(lambda: places(here) == places(client) == [("dc1", "here"), ("dc2", "there")])


def test_a_blocking_query_ends_with_the_change_in_the_other_datacenter(agents):
    _, client, there = agents
    there.put("/v1/kv/waited", 1)
    index = json.loads(client.get("/v1/kv/waited?dc=dc2"))[0]["ModifyIndex"]
    found: list[bytes] = []
    reader = threading.Thread(
        target=lambda: found.append(client.get(f"/v1/kv/waited?dc=dc2&raw&wait=5m&index={index}"))
    )
    reader.start()
    there.put("/v1/kv/waited", 2)
    reader.join(READY_S)
    assert found == [b"2"]


def test_names_and_prepared_queries_lead_to_the_other_datacenter(agents):
    here, client, _ = agents
    client.request(
        "POST",
        "/v1/query",
        json.dumps({"Name": "web", "Service": {"Service": "web", "Failover": {"NearestN": 1}}}).encode(),
    )
    for agent in (here, client):
        assert ask(agent, "web.service.dc2.consul") == (0, {"10.2.0.1"})
        assert ask(agent, "web.query.consul") == (0, {"10.2.0.1"})
        assert ask(agent, "web.service.dc9.consul") == (3, set())
        found = json.loads(agent.get("/v1/query/web/execute"))
        assert (found["Datacenter"], found["Failovers"], found["Nodes"][0]["Node"]["Node"]) == ("dc2", 1, "w2")


def test_agents_that_translate_addresses_see_remote_wan_addresses(agents):
    here, client, there = agents
    node = {"Node": "far", "Address": "10.2.0.3", "TaggedAddresses": {"lan_ipv4": "10.2.0.3", "wan": "198.51.100.3"}}
    tagged = {"wan": {"Address": "198.51.100.4", "Port": 8080}}
    there.put("/v1/catalog/register", node | {"Service": {"Service": "far", "Port": 80, "TaggedAddresses": tagged}})
    seen = []
    for agent in (here, client, there):
        found = json.loads(agent.get("/v1/health/service/far?dc=dc2"))[0]
        seen.append((found["Node"]["Address"], found["Service"]["Address"], found["Service"]["Port"]))
        assert ask(agent, "far.node.dc2.consul") == (0, {found["Node"]["Address"]})
        assert json.loads(agent.get("/v1/catalog/node/far?dc=dc2"))["Services"]["far"]["Port"] == seen[-1][2]
    assert seen == [("10.2.0.3", "", 80), ("198.51.100.3", "198.51.100.4", 8080), ("10.2.0.3", "", 80)]


def test_events_and_keys_reach_the_agents_of_both_datacenters(agents):
    here, client, there = agents
    client.request("PUT", "/v1/event/fire/deploy?dc=dc2", b"42")
    wait_until(lambda: [event["Name"] for event in json.loads(there.get("/v1/event/list"))] == ["deploy"])
    assert json.loads(here.get("/v1/event/list")) == []
    new = base64.b64encode(bytes(range(32))).decode()
    for action in ("-install", "-use"):
        run_mesh(client, "keyring", f"{action}={new}")
    reports = json.loads(client.get("/v1/operator/keyring"))
    assert [(one["WAN"], one["Datacenter"], one["PrimaryKeys"]) for one in reports] == [
        (True, "dc1", {new: 2}),
        (False, "dc1", {new: 2}),
        (False, "dc2", {new: 1}),
    ]


def test_an_unreachable_datacenter_gives_an_error_that_names_it(agents):
    here, client, there = agents
    there.put("/v1/kv/outage", 1)
    there.kill()
    for agent in (client, here):
        status, text = agent.request("GET", "/v1/kv/key?dc=dc2")
        assert (status, text) == (500, b"Remote DC has no server currently reachable")
    assert ask(client, "web.service.dc2.consul")[0] == 2
    there.start()
    wait_until(lambda: client.get("/v1/kv/outage?dc=dc2&raw") == b"1")
    wait_until(lambda: there.get("/v1/status/leader?dc=dc1"))
