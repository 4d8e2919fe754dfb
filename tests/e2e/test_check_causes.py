"""`mesh check` chooses its findings by the causes that real agents send, also those of the previous release."""

import base64
import json
import socket
from contextlib import ExitStack
from functools import partial

import msgspec
import pytest

from agent.diagnosis.checks.cluster import AgentSelf
from agent.diagnosis.checks.connection import check_connection
from tests.support.agents.processes import AgentProcess, wait_until
from tests.support.agents.rewording import REWORDED, Recording, check_verdicts
from tests.support.credentials.scripted_provider import scripted_provider
from tests.tools.record_release import RELEASES, checkout

pytestmark = pytest.mark.extended

PREVIOUS = RELEASES[-1]
GATEWAY_PORT, TAKEN_PORT, TAKEN_GATEWAY_PORT, WAN_PORT = 8443, 9191, 8444, 8302


@pytest.fixture
def start(tmp_path):
    """Return a function that starts an agent, of the release `commit` if one is given."""
    with ExitStack() as stack:

        def started(name, *flags, commit=""):
            agent = AgentProcess(name, tmp_path, "-proxy-workers=1", "-retry-interval=1s", *flags)
            stack.callback(agent.kill_workers)
            stack.callback(agent.kill)
            if commit:
                agent.run_from(checkout(commit))
            agent.start()
            wait_until(lambda: _listens(agent), why=agent.log.read_text)
            return agent

        yield started


def _listens(agent):
    with socket.socket() as sock:
        return sock.connect_ex((agent.address, agent.http)) == 0


def wait_for(agent, *wanted):
    """Wait for a finding with each name, result and part of a fix. None may depend on a message."""
    recording, found = Recording(), []

    def has_all():
        with recording.recorded():
            found[:] = check_verdicts(agent.url)
        return all(any(one[1:3] == (name, result) and fix in one[3] for one in found) for name, result, fix in wanted)

    wait_until(has_all, why=lambda: "\n".join(map(str, found)))
    return recording.verdicts(agent.url)


def add_gateway(agent, port, **listener):
    """Run the gateway `edge` with a route to `api`."""
    agent.put("/v1/config", {"Kind": "service-defaults", "Name": "api", "Protocol": "http"})
    listeners = [{"Name": "http", "Port": port, "Protocol": "http", **listener}]
    agent.put("/v1/config", {"Kind": "api-gateway", "Name": "edge", "Listeners": listeners})
    route = {"Parents": [{"Name": "edge"}], "Rules": [{"Services": [{"Name": "api"}]}]}
    agent.put("/v1/config", {"Kind": "http-route", "Name": "shop", **route})
    bind = {"envoy_gateway_no_default_bind": True, "envoy_gateway_bind_addresses": {"own": {"address": agent.address}}}
    agent.put("/v1/agent/service/register", {"Name": "edge", "Kind": "api-gateway", "Proxy": {"Config": bind}})


@pytest.mark.parametrize("commit", ["", PREVIOUS])
def test_each_problem_of_a_proxy_has_its_result_and_fix(start, commit):
    agent = start("s1", "-dev", commit=commit)
    agent.wait_ready()
    remote = {
        "destination_name": "db",
        "datacenter": "dc9",
        "local_bind_address": agent.address,
        "local_bind_port": 9192,
    }
    with socket.create_server((agent.address, TAKEN_PORT)), socket.create_server((agent.address, TAKEN_GATEWAY_PORT)):
        agent.register("web", 8081, sidecar_port=21001, upstreams={"api": TAKEN_PORT})
        agent.register("far", 8082, sidecar_port=21002, proxy={"upstreams": [remote]})
        agent.register("own", 8083, sidecar_port=21003, proxy={"config": {"owner": "external"}})
        add_gateway(agent, TAKEN_GATEWAY_PORT)
        wait_for(
            agent,
            ("web-sidecar-proxy", "failure", "stop the program that uses the port"),
            ("edge", "failure", "stop the program that uses the port"),
            ("far-sidecar-proxy", "warning", "mesh explain -from SERVICE -to db"),
            ("own-sidecar-proxy", "warning", "mesh connect envoy -proxy-id own-sidecar-proxy"),
        )


def _join_fails_with(agent, fix):
    """Run only the check of the connection, because `mesh check` would wait for the servers."""
    own = msgspec.json.decode(agent.get("/v1/agent/self"), type=AgentSelf)
    if own.stats["join"]["last_error"]:
        own.stats["join"]["last_error"] = REWORDED
    return any(one.name == "join" and fix in one.fix for one in check_connection(own, (), None))


@pytest.mark.parametrize(("server_commit", "client_commit"), [("", ""), (PREVIOUS, ""), ("", PREVIOUS)])
def test_each_failed_join_has_its_fix(start, server_commit, client_commit):
    server = start("s1", "-dev", commit=server_commit)
    cases = {
        "set `datacenter`": (f"-retry-join={server.address}", "-datacenter=dc2"),
        "set `encrypt`": (f"-retry-join={server.address}", f"-encrypt={base64.b64encode(bytes(32)).decode()}"),
        "use the LAN gossip port": (f"-retry-join={server.address}:{WAN_PORT}",),
    }
    for number, (fix, flags) in enumerate(list(cases.items())[: 1 if server_commit or client_commit else None]):
        client = start(f"c{number}", *flags, commit=client_commit)
        wait_until(partial(_join_fails_with, client, fix), why=client.log.read_text)


@pytest.mark.parametrize("has_sidecars", [False, True])
def test_a_failing_jwks_fetch_is_reported_once_until_it_works_again_and_leaves_gateways_passing(start, has_sidecars):
    agent = start("s1", "-dev")
    agent.wait_ready()

    def is_passing():
        return bool(json.loads(agent.get("/v1/health/service/edge?passing")))

    def failing():
        problems = json.loads(agent.get("/v1/agent/proxy/config"))["Problems"]
        return sorted(one["ProxyId"] for one in problems if one["Cause"] == "jwks_fetch")

    with scripted_provider() as provider:
        keys = {"Remote": {"URI": f"{provider.issuer}/jwks_uri", "CacheDuration": "1s"}}
        agent.put("/v1/config", {"Kind": "jwt-provider", "Name": "okta", "Issuer": "okta", "JSONWebKeySet": keys})
        jwt, users = {"Providers": [{"Name": "okta"}]}, ["edge"]
        add_gateway(agent, GATEWAY_PORT, Default={"JWT": jwt})
        for number in range(2 * has_sidecars):
            agent.register("api", 8080 + number, sidecar_port=21000 + number, version=f"v{number}")
            users.append(f"api-v{number}-sidecar-proxy")
        sources = [{"Name": "edge", "Action": "allow"}]
        agent.put("/v1/config", {"Kind": "service-intentions", "Name": "api", "JWT": jwt, "Sources": sources})
        wait_until(lambda: len(provider.requests) > 1 and is_passing())

        good = provider.responses.pop("/jwks_uri")
        wait_until(lambda: failing() == sorted(users), why=lambda: str(failing()))
        found = wait_for(agent, ("jwks", "warning", "check the issuer's address"))
        assert [one[1] for one in found if one[1] in ("jwks", *users)] == ["jwks"]
        add_gateway(agent, GATEWAY_PORT + 1, Default={"JWT": jwt})  # its check is written again
        wait_until(lambda: f":{GATEWAY_PORT + 1}".encode() in agent.get("/v1/health/checks/edge"))
        assert is_passing()

        provider.responses["/jwks_uri"] = good
        wait_until(lambda: not failing())
        assert "jwks" not in [one[1] for one in check_verdicts(agent.url)]
