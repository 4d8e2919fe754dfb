"""The secured server of each release opens whole, and stored input that is rejected today fails closed."""

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from tests.e2e.dated_agent import server_with_data
from tests.support.agents.processes import AgentProcess, wait_until
from tests.support.host.namespaces import hosts, needs_namespaces
from tests.support.peers.socket_peers import Application, get
from tests.tools.record_release import RELEASED
from tests.tools.record_secured import MANAGEMENT, READ_AND_WRITE, SERVICE_PORTS, SHOP, UPSTREAM_PORTS, with_token

pytestmark = [pytest.mark.extended, needs_namespaces]  # the recorded sidecars listen on fixed ports of 127.0.0.1

# The address of each recorded server. The stored checks of its sidecars connect to it.
ADDRESSES = {
    "d954ec0b": "127.90.175.228",
    "17cc1e85": "127.63.132.102",
    "2151a103": "127.116.57.133",
    "e7d0d2d4": "127.77.16.64",
    "fd6d0e17": "127.174.127.236",
    "cc2c5015": "127.15.117.149",
    "174bd849": "127.219.253.147",
    "89038bac": "127.71.18.205",
    "75c03060": "127.152.183.130",
}
LENIENT_RELEASE = "d954ec0b"  # it stored input that later releases reject
only_lenient = pytest.mark.parametrize("release", [LENIENT_RELEASE], indirect=True)


@pytest.fixture(scope="module", params=ADDRESSES)
def release(request) -> str:
    return request.param


@pytest.fixture(scope="module")
def server(release, tmp_path_factory) -> Iterator[AgentProcess]:
    with hosts(1) as (host,), host.entered(), ExitStack() as stack:
        folder = tmp_path_factory.mktemp("secured")
        agent = server_with_data(RELEASED / release / "secured.tar.xz", folder, days_later=0.5)
        agent.address = ADDRESSES[release]
        for name, port in SERVICE_PORTS.items():
            stack.callback(Application("127.0.0.1", port, name=name).stop)
        agent.start()
        stack.callback(agent.kill_workers)
        stack.callback(agent.kill)
        wait_until(lambda: read(agent, "/v1/acl/tokens"), why=agent.log.read_text)
        yield agent


def read(agent: AgentProcess, path: str, token: str = MANAGEMENT) -> object:
    return json.loads(agent.get(with_token(path, token)) or "null")


def test_acls_and_agent_tls_are_enforced_as_before(server, release):
    assert server.request("PUT", "/v1/kv/shop/a", b"1")[0] == 403
    assert read(server, "/v1/acl/mode")["Mode"] == "deny"
    assert read(server, "/v1/operator/tls")["Required"]
    assert len(read(server, "/v1/operator/join-tokens")) == 1
    methods = {method["Name"] for method in read(server, "/v1/acl/auth-methods")}
    assert methods == ({"corp", "misspelled"} if release == LENIENT_RELEASE else {"corp"})
    assert read(server, "/v1/agent/connect/ca/leaf/shop", SHOP)["Service"] == "shop"
    assert server.request("GET", with_token("/v1/agent/connect/ca/leaf/billing", SHOP))[0] == 403


def test_a_stored_token_with_a_read_rule_and_a_write_rule_can_write(server):
    assert server.request("PUT", with_token("/v1/kv/shop/a", READ_AND_WRITE), b"1")[0] == 200


@only_lenient
def test_a_stored_acl_policy_above_the_limit_still_grants_its_permissions(server):
    token = json.loads(server.put(with_token("/v1/acl/token"), {"Policies": [{"Name": "large"}]}))["SecretID"]
    assert server.request("GET", with_token("/v1/kv/11999", token))[0] == 404
    assert server.request("GET", with_token("/v1/kv/12000", token))[0] == 403


@only_lenient
def test_mesh_check_names_what_is_stored_and_rejected_today(server):
    command = [sys.executable, "-m", "agent", "check", f"-http-addr={server.url}", f"-token={MANAGEMENT}"]
    report = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False).stdout
    assert [name for name in ("empty-principals", "no-selector", "misspelled") if name not in report] == [], report


@only_lenient
def test_maintenance_takes_effect_although_a_stored_check_has_its_id(server):
    wait_until(lambda: read(server, "/v1/health/service/squatter?passing"))
    server.put(with_token("/v1/agent/maintenance?enable=true"), None)
    wait_until(lambda: read(server, "/v1/health/service/squatter?passing") == [])
    server.put(with_token("/v1/agent/maintenance?enable=false"), None)


def test_stored_policies_are_enforced_and_an_invalid_allow_policy_admits_no_caller(server, release):
    def status(service: str, path: str = "/") -> int:
        try:
            return get("127.0.0.1", UPSTREAM_PORTS[service], path=path)[0]
        except OSError, AssertionError:
            return 0

    def decision(service: str, path: str = "/") -> int:
        """Return the first status that is no outage. After a start, an instance is critical until its check has run."""
        seen = []
        wait_until(lambda: seen.append(status(service, path)) or seen[-1] not in (0, 503), why=server.log.read_text)
        return seen[-1]

    wait_until(lambda: status("shop") == 200, why=server.log.read_text)
    assert decision("shop", "/admin") == 403
    if release == LENIENT_RELEASE:
        assert decision("billing") == 403


def test_the_backup_is_restored(server, release):
    server.put(with_token("/v1/kv/since-the-backup"), 1)
    backup = (RELEASED / release / "secured.snap").read_bytes()
    assert server.request("PUT", with_token("/v1/snapshot"), backup)[0] == 200
    assert server.request("GET", with_token("/v1/kv/since-the-backup"))[0] == 404
    assert read(server, "/v1/acl/token/self", SHOP)["Roles"][0]["Name"] == "shop"
