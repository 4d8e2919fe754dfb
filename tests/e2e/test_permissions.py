"""Each endpoint with no token, with each permission alone, and with the right one: only the stated ones pass."""

import json
import pprint
import signal
from collections.abc import Iterator
from contextlib import closing, suppress

import pytest

from tests.e2e.route_samples import ENDLESS, LAST, ROOT, SETTINGS, Client, World, is_denied, sample
from tests.support.agents.processes import AgentProcess, wait_until
from tests.support.state.declared_routes import PERMISSIONS

STANDS_FOR = {"operator": ("mesh", "peering"), "instances": ("service", "node")}
EITHER = {  # of rows, some take one right and some the other
    ("GET", "/v1/agent/checks"): {"node"},
    ("GET", "/v1/catalog/node/:node"): {"node"},
    ("GET", "/v1/catalog/node-services/:node"): {"node"},
    ("GET", "/v1/health/node/:node"): {"node"},
    ("GET", "/v1/health/state/:state"): {"node"},
    ("GET", "/v1/config"): {"intention", "mesh"},
    ("GET", "/v1/connect/intentions/check"): {"intention"},
}
OF_THEIR_OWN = (  # what they ask is no permission: that there is no first token yet, or which token it is
    ("PUT", "/v1/acl/bootstrap"), ("POST", "/v1/acl/login"), ("POST", "/v1/acl/logout"), ("GET", "/v1/acl/token/self"),
    ("POST", "/v1/acl/oidc/auth-url"), ("POST", "/v1/acl/oidc/callback"),
    ("POST", "/v1/forward/certificate"), ("GET", "/v1/forward/service/:service"),
)  # fmt: skip

UNLIKE = (  # two answers never are equal, or always while there is no traffic
    "/v1/mesh/health", "/v1/mesh/nodes",
    "/v1/mesh/overview", "/v1/mesh/traffic", "/v1/mesh/history", "/v1/mesh/tap", "/v1/mesh/egress",
    "/v1/internal/ui/exported-services", "/v1/imported-services",  # need a peer; the peering API's test checks them
    "/v1/mesh/canaries",  # needs a canary, which a team could read in /v1/resources; it has its own test
    "/v1/connect/learning", "/v1/connect/pairs",  # empty without learning and traffic; see test_learning.py
    "/v1/acl/owners",  # empty until a host owns a name
)  # fmt: skip


def expected(method: str, pattern: str, resource: str, level: str) -> bool:
    """Whether somebody who has only that right, on every name, passes."""
    permission = PERMISSIONS[method, pattern]
    has = {resource, *STANDS_FOR.get(resource, ())}
    if pattern == "/v1/mesh/propagation":  # any write that can change traffic
        return level == "write" and bool(has & {"service", "intention", "node", "mesh", "peering", "acl"})
    if has & EITHER.get((method, pattern), set()):
        return True
    return all(need.resource in has and (level == "write" or need.access != "write") for need in permission.needs)


def passing(world: World, method: str, pattern: str) -> set[tuple[str, str]]:
    """Those rights with each of which alone the request does what it is for; ("", "") stands for no token."""
    permission = PERMISSIONS[method, pattern]
    world.settle()
    path, body = sample(world, method, pattern)
    shown_to_nobody = world.client.send(method, path, body)
    found = set()
    order = sorted(
        world.tokens, key=lambda right: expected(method, pattern, *right)
    )  # who changes something comes last
    for right in order:
        if pattern in ENDLESS:
            response = world.begin(method, path, world.tokens[right])
        else:
            response = world.client.send(method, path, body, token=world.tokens[right])
        if not is_denied(response) and (permission.without == "refused" or response != shown_to_nobody):
            found.add(right)
    if permission.without == "refused" and not is_denied(shown_to_nobody):
        found.add(("", ""))
    return found


@pytest.fixture
def one_of_each(tmp_path) -> Iterator[World]:
    """An agent for one test, because each changes it for good."""
    agent = AgentProcess("n1", tmp_path, "-dev", "-proxy-workers=1", settings=SETTINGS)
    agent.start()

    def judges() -> bool:
        with closing(Client(agent)) as client, suppress(OSError):
            written, _ = client.send("PUT", "/v1/kv/x", b"", token=ROOT)
            return written == 200 and client.send("GET", "/v1/kv/x")[0] == 403
        return False

    try:
        wait_until(judges, why=agent.log.read_text)
        wait_until(lambda: b"serfHealth" in agent.get(f"/v1/health/node/n1?token={ROOT}"))
        world = World(agent)
        with closing(world.client):
            world.settle()
            yield world
    finally:
        agent.kill()


@pytest.fixture
def servers_need_a_join_token(one_of_each) -> None:
    """Otherwise a client's join token needs acl:write, too."""
    secured = {"Required": True, "ServersByToken": True}
    wait_until(lambda: one_of_each.client.send("PUT", "/v1/operator/tls", secured, token=ROOT)[0] == 200)


@pytest.mark.usefixtures("servers_need_a_join_token")
def test_each_endpoint_needs_exactly_the_declared_permissions(one_of_each):
    # The leader writes coordinates only every few seconds.
    wait_until(lambda: json.loads(one_of_each.client.send("GET", "/v1/coordinate/nodes", token=ROOT)[1]))
    wrong = {}
    for method, pattern in PERMISSIONS:
        if pattern in (*LAST, *UNLIKE) or (method, pattern) in OF_THEIR_OWN:
            continue
        found = passing(one_of_each, method, pattern)
        stated = {right for right in one_of_each.tokens if expected(method, pattern, *right)}
        stated |= set() if PERMISSIONS[method, pattern].needs else {("", "")}
        if found != stated:
            wrong[f"{method} {pattern}"] = {"opened by": found - stated, "not opened by": stated - found}
    assert not wrong, pprint.pformat(wrong)


def test_listing_canaries_needs_exactly_the_declared_permissions(one_of_each):
    spec = {"host": "x", "from": "v1", "to": "v2", "percent": 50, "connections": True}
    canary = {"apiVersion": "mesh/v1", "kind": "Canary", "metadata": {"name": "x"}, "spec": spec}
    one_of_each.client.put("/v1/resources", canary)
    route = ("GET", "/v1/mesh/canaries")
    assert passing(one_of_each, *route) == {right for right in one_of_each.tokens if expected(*route, *right)}


def test_services_from_files_are_registered_with_the_config_file_token(one_of_each, tmp_path):
    put = one_of_each.client.put
    made = put("/v1/acl/token", {"ServiceIdentities": [{"ServiceName": "web"}]})
    settings = {"retry_join": [one_of_each.agent.gossip_address]}
    host = AgentProcess("host", tmp_path, "-log-level=info", "-proxy-workers=1", settings=settings)
    host.start()

    def sends(path: str) -> bytes:
        with closing(Client(host)) as client, suppress(OSError):
            status, response = client.send("GET", path, token=ROOT)
            return response if status == 200 else b""
        return b""

    def is_there(service: str) -> bool:
        return b'"host"' in sends(f"/v1/catalog/service/{service}")

    try:
        wait_until(lambda: b'"host"' in sends("/v1/catalog/nodes"), why=host.log.read_text)
        with closing(Client(host)) as client:
            wait_until(lambda: is_denied(client.send("GET", "/v1/kv/x")), why=host.log.read_text)
        services = [
            {
                "name": "web",
                "port": 80,
                "connect": {"sidecar_service": {}},
                "check": {"ttl": "1h", "status": "passing"},
            },
            {"name": "db", "port": 81, "check": {"ttl": "1h", "status": "passing"}},
        ]
        tokens = {"acl": {"tokens": {"config_file_service_registration": made["SecretID"]}}}
        (tmp_path / "host.json").write_text(json.dumps(settings | tokens | {"services": services}))
        host.running.send_signal(signal.SIGHUP)
        wait_until(lambda: is_there("web") and is_there("web-sidecar-proxy"), why=host.log.read_text)
        assert b"PrivateKeyPEM" in sends("/v1/agent/connect/ca/leaf/web")
        wait_until(lambda: "service db is not in the catalog" in host.log.read_text(), why=host.log.read_text)
        assert not is_there("db")
        put("/v1/acl/policy", {"Name": "db", "Rules": 'service "db" { policy = "write" }'})
        granted = {"ServiceIdentities": [{"ServiceName": "web"}], "Policies": [{"Name": "db"}]}
        put(f"/v1/acl/token/{made['AccessorID']}", granted)
        wait_until(lambda: is_there("db"), why=host.log.read_text)
        assert "Missing service registration" not in host.log.read_text()
    finally:
        host.kill()
        host.kill_workers()


def test_leave_needs_write_permission_on_the_agent(one_of_each):
    for (resource, level), token in one_of_each.tokens.items():
        if (resource, level) != ("agent", "write"):
            assert is_denied(one_of_each.client.send("PUT", "/v1/agent/leave", token=token))
    assert is_denied(one_of_each.client.send("PUT", "/v1/agent/leave"))
    assert one_of_each.client.send("PUT", "/v1/agent/leave", token=one_of_each.tokens["agent", "write"])[0] == 200
