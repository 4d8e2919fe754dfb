"""Every route of the table is opened as a blocking query or a stream; revoking the token must end all of them."""

import json
import random
import select
import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager

import pytest

from tests.e2e.route_samples import ROOT, SERVICE, SETTINGS, Client, World, sample
from tests.support.agents.processes import AgentProcess, wait_until
from tests.support.host.loopback import free_ports
from tests.support.state.declared_routes import PERMISSIONS

pytestmark = pytest.mark.extended

END_S = 60.0  # for a loaded machine; the requests ask to wait for five minutes
SETTLE_S = 0.5
MANAGEMENT = {"Policies": [{"Name": "global-management"}]}
LAST_CHUNK = b"0\r\n\r\n"
NEVER_WAIT = ("/v1/openapi.json", "/v1/status/leader", "/v1/gateways", "/v1/operator/utilization", "/v1/snapshot")
MUST_STAY_OPEN = {
    "/v1/agent/connect/ca/leaf/:service", "/v1/agent/service/:id", "/v1/event/list", "/v1/agent/monitor",
    "/v1/agent/metrics/stream", "/v1/agent/proxy/tap", "/v1/mesh/tap", "/v1/kv/:key", "/v1/mesh/overview",
    "/v1/health/service/:service cached", "/v1/discovery-chain/:service", "/v1/internal/ui/services",
}  # fmt: skip


class OpenRequest:
    """One GET on a connection of its own, which the agent closes after the response."""

    def __init__(self, agent: AgentProcess, target: str, token: str) -> None:
        self.socket = socket.create_connection((agent.address, agent.http))
        self.socket.sendall(
            f"GET {target} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nX-Consul-Token: {token}\r\n\r\n".encode()
        )
        self.received = b""
        self.has_ended = False

    def close(self) -> None:
        self.socket.close()


def still_open(requests: dict[str, OpenRequest], wait_s: float) -> set[str]:
    """Read responses until all have ended or the time is over, and return the names of the rest."""
    until = time.monotonic() + wait_s
    while waiting := {one.socket: one for one in requests.values() if not one.has_ended}:
        ready, _, _ = select.select(waiting, (), (), max(0.0, until - time.monotonic()))
        if not ready:
            break
        for one in map(waiting.__getitem__, ready):
            data = one.socket.recv(1 << 20)
            one.received += data
            one.has_ended = not data
    return {name for name, one in requests.items() if not one.has_ended}


def blocking_targets(world: World, agent: AgentProcess) -> dict[str, str]:
    """Return for each GET of the route table a target that waits, if the route can; also with `cached`."""
    targets = {}
    for method, pattern in PERMISSIONS:
        if method == "GET":
            path, _, query = sample(world, method, pattern)[0].partition("?")
            waits = f"index={2**62}"
            if pattern == "/v1/event/list":  # its index is the ID of the last event
                waits = "index=1&name=none"
            elif pattern == "/v1/agent/service/:id":
                waits = "hash=" + json.loads(agent.get(f"{path}?token={ROOT}"))["ContentHash"]
            targets[pattern] = f"{path}?{query}&{waits}&wait=5m"
            if pattern.startswith(("/v1/health/", "/v1/catalog/", "/v1/connect/ca/")):
                targets[f"{pattern} cached"] = f"{targets[pattern]}&cached"
    return targets


@contextmanager
def opened(agent: AgentProcess, targets: dict[str, str], token: str) -> Iterator[dict[str, OpenRequest]]:
    with ExitStack() as stack:
        yield {name: stack.enter_context(closing(OpenRequest(agent, one, token))) for name, one in targets.items()}


def settled(agent: AgentProcess, requests: dict[str, OpenRequest]) -> dict[str, OpenRequest]:
    """Return the requests that stay open, once no more of the others end although the agent responds to later ones."""
    # A silent agent may merely be busy, above all with its first OpenAPI document.
    still_open({name: requests[name] for name in NEVER_WAIT if name in requests}, END_S)
    names = set(requests)
    while True:
        wait_until(lambda: agent.get(f"/v1/kv/x?consistent&token={ROOT}"))
        left = still_open(requests, SETTLE_S)
        if left == names:
            return {name: requests[name] for name in names}
        names = left


@pytest.fixture(scope="module")
def agents(tmp_path_factory) -> Iterator[dict[str, AgentProcess]]:
    """A server, its client, and the server of a datacenter without ACLs."""
    folder = tmp_path_factory.mktemp("revocation")
    limits = {"limits": {"http_max_conns_per_client": 0}}
    server = AgentProcess("n1", folder, "-dev", "-proxy-workers=1", settings=SETTINGS | limits)
    joins = f"-retry-join={server.gossip_address}", "-retry-interval=1s"
    client = AgentProcess("host", folder, "-proxy-workers=1", *joins, settings=limits)
    federates = f"-retry-join-wan={server.address}", "-retry-interval-wan=1s"
    remote = AgentProcess("remote", folder, "-dev", "-datacenter=dc2", *federates)
    made = {"server": server, "client": client, "remote": remote}
    try:
        for agent in made.values():
            agent.start()
        for agent in made.values():
            wait_until(
                lambda agent=agent: b"Accessor" in agent.get(f"/v1/acl/token/self?dc=dc1&token={ROOT}"),
                why=agent.log.read_text,
            )
        yield made
    finally:
        for agent in made.values():
            agent.kill()
            agent.kill_workers()


@pytest.fixture(scope="module")
def world(agents) -> Iterator[World]:
    world = World(agents["server"])
    with closing(world.client):
        world.settle()
        for agent in (agents["server"], agents["client"]):
            with closing(Client(agent)) as client:
                client.put("/v1/agent/service/register", SERVICE)
                sidecar = {"SidecarService": {"Port": free_ports(1)[0]}}
                client.put("/v1/agent/service/register", {"Name": "web", "Port": 81, "Connect": sidecar})
            wait_until(lambda agent=agent: b"istener" in agent.get(f"/v1/agent/proxy/config?token={ROOT}"))
        yield world


@pytest.mark.parametrize("role", ["server", "client"])
def test_deleting_a_token_ends_every_blocking_query_and_stream_and_no_other_change_does(agents, world, role):
    put = world.client.put
    token, other = put("/v1/acl/token", MANAGEMENT), put("/v1/acl/token", MANAGEMENT)
    with opened(agents[role], blocking_targets(world, agents[role]), token["SecretID"]) as everything:
        requests = settled(agents[role], everything)
        assert set(requests) >= MUST_STAY_OPEN
        put(f"/v1/acl/token/{other['AccessorID']}", method="DELETE")
        put("/v1/acl/policy", {"Name": f"unrelated-{role}", "Rules": 'operator = "read"'})
        assert still_open(requests, SETTLE_S) == set(requests)
        put(f"/v1/acl/token/{token['AccessorID']}", method="DELETE")
        assert still_open(requests, END_S) == set()
    for name, request in requests.items():
        if b"chunked" in request.received:
            assert b'{"Error":"ACL not found"}' in request.received or not request.received.endswith(LAST_CHUNK), name
        elif PERMISSIONS["GET", name.split()[0]].needs:
            assert request.received.startswith(b"HTTP/1.1 403"), name


GUARDED = {
    "leaf": f"/v1/agent/connect/ca/leaf/x?index={2**62}",
    "key": f"/v1/kv/x?index={2**62}",
    "monitor": "/v1/agent/monitor",
}
RULES = {
    "leaf": 'service "x" { policy = "write" }',
    "key": 'key "x" { policy = "read" }',
    "monitor": 'agent_prefix "" { policy = "read" }',
}


@pytest.mark.parametrize("role", ["server", "client"])
def test_a_changed_policy_ends_only_the_requests_that_it_no_longer_permits(agents, world, role):
    put, rules = world.client.put, dict(RULES)
    policy = put("/v1/acl/policy", {"Name": f"shrinks-{role}", "Rules": "\n".join(rules.values())})
    through = put("/v1/acl/role", {"Name": f"shrinks-{role}", "Policies": [{"ID": policy["ID"]}]})
    token = put("/v1/acl/token", {"Roles": [{"ID": through["ID"]}]})
    with opened(agents[role], GUARDED, token["SecretID"]) as requests:
        for name in RULES:
            assert still_open(requests, SETTLE_S / 2) == set(rules)
            del rules[name]
            put(f"/v1/acl/policy/{policy['ID']}", {"Name": policy["Name"], "Rules": "\n".join(rules.values())})
            assert still_open({name: requests[name]}, END_S) == set()
    assert b"lacks permission 'service:write'" in requests["leaf"].received


@pytest.mark.parametrize("role", ["server", "client"])
def test_replacing_the_default_token_ends_requests_that_brought_none(agents, world, role):
    with closing(Client(agents[role])) as client:
        client.put("/v1/agent/token/default", {"Token": ROOT})
        with opened(agents[role], GUARDED, "") as requests:
            assert still_open(requests, SETTLE_S) == set(GUARDED)
            client.put("/v1/agent/token/default", {"Token": ""})
            assert still_open(requests, END_S) == set()


def test_enforcing_acls_ends_requests_without_permission(agents, world):
    world.client.put("/v1/acl/mode", {"Mode": "warn"})
    wait_until(lambda: agents["client"].request("GET", "/v1/agent/self")[0] == 200)
    with opened(agents["client"], GUARDED, "") as requests:
        assert still_open(requests, SETTLE_S) == set(GUARDED)
        world.client.put("/v1/acl/mode", {"Mode": "deny"})
        assert still_open(requests, END_S) == set()


def test_a_query_from_another_datacenter_is_authorized_and_ended_by_the_one_that_has_the_data(agents, world):
    token = world.client.put("/v1/acl/token", MANAGEMENT)
    assert agents["remote"].get("/v1/catalog/service/x?dc=dc1&cached").strip() == b"[]"
    assert agents["remote"].request("GET", "/v1/discovery-chain/x?dc=dc1")[0] == 403
    targets = {"key": f"{GUARDED['key']}&dc=dc1", "cached": f"/v1/catalog/service/x?dc=dc1&cached&index={2**62}"}
    with opened(agents["remote"], targets, token["SecretID"]) as requests:
        assert still_open(requests, SETTLE_S) == set(targets)
        world.client.put(f"/v1/acl/token/{token['AccessorID']}", method="DELETE")
        assert still_open(requests, END_S) == set()
    assert all(request.received.startswith(b"HTTP/1.1 403") for request in requests.values())


@pytest.fixture(scope="module")
def large_state(agents, world) -> None:
    """Store 16 MiB that gzip cannot shrink: more than the socket buffers hold, so that an unread download stalls."""
    noise = random.Random(0)
    for number in range(32):
        assert (
            agents["server"].request("PUT", f"/v1/kv/noise/{number}?token={ROOT}", noise.randbytes(1 << 19))[0] == 200
        )


@pytest.mark.usefixtures("large_state")
@pytest.mark.parametrize("role", ["server", "client"])
def test_deleting_a_token_ends_its_snapshot_download_and_no_other(agents, world, role):
    agent = agents[role]
    revoked, kept = (world.client.put("/v1/acl/token", MANAGEMENT) for _ in range(2))
    with (
        closing(OpenRequest(agent, "/v1/snapshot", revoked["SecretID"])) as ended,
        closing(OpenRequest(agent, "/v1/snapshot", kept["SecretID"])) as completed,
    ):
        for download in (ended, completed):
            download.socket.settimeout(END_S)
            assert download.socket.recv(12, socket.MSG_WAITALL) == b"HTTP/1.1 200"
        world.client.put(f"/v1/acl/token/{revoked['AccessorID']}", method="DELETE")
        assert still_open({"ended": ended, "completed": completed}, END_S) == set()
    assert completed.received.endswith(LAST_CHUNK)
    assert not ended.received.endswith(LAST_CHUNK)
    assert len(ended.received) < 16 << 20 < len(completed.received)
