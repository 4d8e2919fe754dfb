"""`mesh intention dry-run` on a real cluster of three agents, from traffic that really flowed."""

import json
import socket

import pytest
from click.testing import Result

from tests.e2e.commands import run_mesh
from tests.support.agents.meshed_cluster import TO_API, TO_ECHO, Meshed, meshed
from tests.support.agents.processes import wait_until
from tests.support.peers.socket_peers import get

pytestmark = pytest.mark.extended

# Gossip must not declare a frozen agent failed, because no response is expected from a failed one.
SETTINGS = {"gossip_lan": {"suspicion_mult": 64}}


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    with meshed(tmp_path_factory.mktemp("cluster"), servers=1, clients=2, settings=SETTINGS) as made:
        yield made


def dry_run(made: Meshed, proposal: object, *flags: str, agent=None) -> Result:
    agent = agent or made.cluster.servers[0]
    return run_mesh(agent, "intention", "dry-run", "-file=-", *flags, stdin=json.dumps(proposal), status=None)


def entry(name: str, *sources: dict, **more: object) -> dict:
    return {"Kind": "service-intentions", "Name": name, "Sources": list(sources), **more}


def permit(action: str, **http: object) -> dict:
    return {"Action": action, "HTTP": http}


def judged(result: Result) -> dict[tuple[str, str, str], str]:
    report = json.loads(result.stdout)
    assert report["Missing"] == []
    assert len(report["Answered"]) == 3
    return {(one["Source"], one["Destination"], one["Path"]): one["Change"] for one in report["Edges"]}


def test_observed_traffic_determines_what_a_proposal_would_deny(running):
    web = running.web
    for path in ("/orders/1", "/orders/2", "/admin"):
        for _ in range(6):  # both instances of api, on both clients
            assert get(web.address, TO_API, path=path)[0] == 200
    get_only = permit("allow", PathPrefix="/orders", Methods=["GET"])
    tight = entry("api", {"Name": "web", "Permissions": [get_only, permit("deny", PathPrefix="/")]})

    result = dry_run(running, tight, "-format=json", "-since=5m")
    assert result.exit_code == 2, result.stderr
    changes = judged(result)
    assert changes["web", "api", "/orders/*"] == "none"
    assert changes["web", "api", "/admin"] == "cut"

    result = dry_run(running, [tight, entry("echo", {"Name": "*", "Action": "deny"})], agent=running.web)
    assert result.exit_code == 2
    assert "would be cut" in result.stdout
    assert "GET /admin" in result.stdout
    assert "Queried 3 agents." in result.stdout
    assert "some services were observed for less than the requested time: api for" in result.stderr

    audited = dry_run(running, {**tight, "Meta": {"mesh-intentions": "audit"}}, "-format=json")
    assert audited.exit_code == 0, audited.stdout
    assert judged(audited)["web", "api", "/orders/*"] in ("none", "audited")

    harmless = dry_run(running, entry("api", {"Name": "web", "Action": "allow"}))
    assert harmless.exit_code == 0, harmless.stdout
    assert "no observed traffic would change" in harmless.stdout
    assert "no sidecar of" not in harmless.stderr
    assert "no sidecar of apy responded" in dry_run(running, entry("apy", {"Name": "web", "Action": "deny"})).stderr
    assert get(web.address, TO_API, path="/admin")[0] == 200  # nothing was written


def test_a_dry_run_shows_denied_traffic_that_would_be_allowed(running):
    web = running.web
    web.intend("web", "api", "deny")
    web.wait_for_proxies()
    assert get(web.address, TO_API, path="/wanted")[0] == 403
    result = dry_run(running, entry("api"), "-format=json")
    assert judged(result)["web", "api", "/wanted"] == "opened"
    assert result.exit_code == 0
    web.intend("web", "api", "allow")
    web.wait_for_proxies()
    assert get(web.address, TO_API)[0] == 200


def test_an_agent_that_does_not_respond_is_named(running):
    agent = running.cluster.clients[1]
    agent.freeze()
    try:
        result = dry_run(running, entry("api", {"Name": "web", "Action": "allow"}), "-all")
    finally:
        agent.thaw()
    assert result.exit_code == 0, result.stderr
    assert "no response from c2" in result.stderr
    assert "would change, but the observation is INCOMPLETE" in result.stdout
    running.wait_instances("c1", "c2")


def test_an_open_connection_is_traffic_also_after_the_agents_have_restarted(running):
    web, deny = running.web, entry("echo", {"Name": "*", "Action": "deny"})
    with socket.create_connection((web.address, TO_ECHO), 60) as pooled:

        def edge():
            pooled.sendall(b"x")
            assert pooled.recv(1) == b"x"
            edges = json.loads(web.get("/v1/mesh/traffic"))["Edges"]
            return [(one["Open"], one["BytesSent"] > 0) for one in edges if one["Destination"] == "echo"]

        def cut():
            edges = json.loads(dry_run(running, deny, "-format=json").stdout or "{}").get("Edges", ())
            return [(one["Source"], one["Open"]) for one in edges if one["Change"] == "cut"]

        edge()
        for agent in running.cluster.agents:
            agent.kill()
            agent.start()
            agent.wait_ready()
        wait_until(lambda: cut() == [("web", 1)], why=cut)
        wait_until(lambda: edge() == [(1, True)], timeout_s=90, why=edge)
        assert "1 connection, 1 still open" in dry_run(running, deny).stdout
        assert "OPEN  SENT" in run_mesh(web, "edges", "echo").stdout
    allow = entry("echo", {"Name": "*", "Action": "allow"})
    assert [dry_run(running, allow, "-strict", since).exit_code for since in ("-since=1s", "-since=60m")] == [0, 2]


def test_an_invalid_proposal_prints_the_reason_and_exits_1(running):
    result = dry_run(running, entry("api"), "-since=3h")
    assert result.exit_code == 1
    assert "at most 60m" in result.stderr
