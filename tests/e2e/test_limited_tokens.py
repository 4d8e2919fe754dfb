"""What callers with few rights see of a closed cluster: a refusal, a shorter list, or nothing at all."""

import http.client
import json
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import NamedTuple
from urllib.parse import quote

import pytest

from tests.e2e.commands import run_mesh
from tests.support.agents.processes import AgentProcess, wait_until

pytestmark = pytest.mark.extended

ROOT = "root"
ACL = {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": ROOT}}
FILTERED = "X-Consul-Results-Filtered-By-ACLs"
UNKNOWN = "00000000-1111-2222-3333-444444444444"


class Said(NamedTuple):
    status: int
    body: object
    headers: Mapping[str, str]


class Agent:
    """Asked over HTTP, each time on a new connection."""

    def __init__(self, process: AgentProcess) -> None:
        self.process = process
        self._count = 0

    def ask(
        self, method: str, path: str, token: str = ROOT, body: object = None, headers: Mapping[str, str] | None = None
    ) -> Said:
        connection = http.client.HTTPConnection(self.process.address, self.process.http, timeout=60)
        try:
            given = body if isinstance(body, str | None) else json.dumps(body)
            connection.request(method, f"/v1/{path}", given, {"X-Consul-Token": token} if headers is None else headers)
            response = connection.getresponse()
            text = response.read().decode()
        finally:
            connection.close()
        try:
            return Said(response.status, json.loads(text), response.headers)
        except ValueError:
            return Said(response.status, text, response.headers)

    def token(self, *policies: str, **more: object) -> str:
        """The secret of a new one, with these rules."""
        links = []
        for rules in policies:
            self._count += 1
            made = self.ask("PUT", "acl/policy", body={"Name": f"p{self._count}", "Rules": rules})
            links.append({"ID": made.body["ID"]})
        made = self.ask("PUT", "acl/token", body={"Policies": links, **more})
        assert made.status == 200, made
        return made.body["SecretID"]


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    process = AgentProcess("dev", tmp_path_factory.mktemp("rights"), "-dev", settings={"acl": ACL})
    process.start()
    try:
        asked = Agent(process)
        wait_until(lambda: b"Accessor" in process.get(f"/v1/acl/token/self?token={ROOT}"), why=process.log.read_text)
        for name in ("web", "db"):
            asked.ask("PUT", "agent/service/register", body={"Name": name, "ID": f"{name}-1", "Port": 80})
        for key in ("a/b", "a/c", "other"):
            asked.ask("PUT", f"kv/{key}", body="x")
        wait_until(lambda: {"web", "db"} <= set(asked.ask("GET", "catalog/services").body))
        yield asked
    finally:
        process.stop()


def test_an_anonymous_caller_sees_little_and_an_invalid_token_is_an_error(agent):
    responses = {"kv/other": 403, "catalog/services": 200, "kv/?recurse": 404, "status/leader": 200}
    assert {path: agent.ask("GET", path, headers={}).status for path in responses} == responses
    assert agent.ask("GET", "catalog/services", headers={}).body == {}
    for path in responses:
        said = agent.ask("GET", path, UNKNOWN)
        if path != "status/leader":
            assert (said.status, "ACL not found" in said.body) == (403, True), path
        else:
            assert said.status == 200


def test_the_initial_token_counts_as_the_bootstrap(agent):
    said = agent.ask("PUT", "acl/bootstrap", headers={})
    assert (said.status, "reset index" in said.body) == (403, True)


def test_the_first_of_three_ways_to_send_a_token_wins(agent):
    bearer = {"Authorization": f"bearer {ROOT}"}
    assert agent.ask("GET", "kv/other", headers=bearer).status == 200
    assert agent.ask("GET", f"kv/other?token={ROOT}", headers={"X-Consul-Token": UNKNOWN}).status == 200
    assert agent.ask("GET", "kv/other", headers=bearer | {"X-Consul-Token": UNKNOWN}).status == 403
    assert agent.ask("GET", "kv/other", headers={"X-Consul-Token": f" {ROOT} "}).status == 200


def test_deny_beats_write_beats_read_and_an_exact_rule_beats_a_prefix(agent):
    exact = agent.token('key_prefix "a/" { policy = "deny" }\nkey "a/b" { policy = "write" }')
    assert [agent.ask("GET", f"kv/{key}", exact).status for key in ("a/b", "a/c")] == [200, 403]
    both = agent.token('key_prefix "a/" { policy = "write" }', 'key_prefix "a/" { policy = "deny" }')
    assert agent.ask("GET", "kv/a/b", both).status == 403
    writer = agent.token('key_prefix "a/" { policy = "write" }', 'key_prefix "a/" { policy = "read" }')
    assert agent.ask("PUT", "kv/a/b", writer, "x").status == 200


def test_a_tree_or_a_transaction_is_written_as_a_whole_or_not_at_all(agent):
    some = agent.token('key_prefix "a/" { policy = "write" }\nkey "a/c" { policy = "read" }')
    assert agent.ask("DELETE", "kv/a/?recurse", some).status == 403
    assert agent.ask("GET", "kv/a/?keys").body == ["a/b", "a/c"]
    writes = [{"KV": {"Verb": "set", "Key": key, "Value": "eQ=="}} for key in ("a/b", "a/c")]
    said = agent.ask("PUT", "txn", some, writes)
    assert (said.status, said.body["Results"], said.body["Errors"][0]["OpIndex"]) == (409, None, 1)
    assert agent.ask("GET", "kv/a/b?raw").body == "x"
    reads = [{"KV": {"Verb": "get", "Key": key}} for key in ("a/b", "other")]
    said = agent.ask("PUT", "txn", some, reads)
    assert (said.status, [row["KV"]["Key"] for row in said.body["Results"]]) == (200, ["a/b"])


def test_hidden_rows_change_neither_a_filtered_result_nor_its_headers(agent):
    reader = agent.token('node_prefix "" { policy = "read" }\nservice "web" { policy = "read" }')
    told = []
    for selector in ('ServiceName == "db"', 'ServiceName != "db"'):
        said = agent.ask("GET", f"health/state/any?filter={quote(selector)}", reader)
        told.append((said.status, said.headers.get(FILTERED)))
    assert told[0] == told[1]
    assert agent.ask("GET", "health/service/db", reader).body == []
    assert agent.ask("GET", "catalog/services", reader).headers[FILTERED] == "true"
    assert agent.ask("GET", "catalog/service/web", reader).headers.get(FILTERED) is None
    assert agent.ask("GET", "catalog/services", headers={}).headers.get(FILTERED) is None


def test_a_token_that_is_revoked_while_its_query_waits_gets_no_data(agent):
    rules = 'key_prefix "" { policy = "read" }'
    secret = agent.token(rules)
    accessor = agent.ask("GET", "acl/token/self", secret).body["AccessorID"]
    index = agent.ask("GET", "kv/other", secret).headers["X-Consul-Index"]
    with closing(http.client.HTTPConnection(agent.process.address, agent.process.http, timeout=60)) as waiting:
        waiting.request("GET", f"/v1/kv/other?index={index}&wait=5m", headers={"X-Consul-Token": secret})
        assert agent.ask("GET", "kv/other", secret).status == 200  # by now the agent has read the earlier request
        agent.ask("DELETE", f"acl/token/{accessor}")
        agent.ask("PUT", "kv/other", body="secret news")
        response = waiting.getresponse()
        assert response.status == 403
        assert b"ACL not found" in response.read()


def test_identical_concurrent_queries_get_each_callers_own_rows(agent):
    readers = {
        name: agent.token(f'node_prefix "" {{ policy = "read" }}\nservice "{name}" {{ policy = "read" }}')
        for name in ("web", "db")
    }

    def ask(name: str) -> bool:
        return all(
            [row["ServiceName"] for row in agent.ask("GET", f"catalog/service/{asked}{how}", readers[name]).body]
            == ([name] if asked == name else [])
            for asked in ("web", "db")
            for how in ("", "?cached", "?stale")
        )

    with ThreadPoolExecutor(8) as pool:
        assert all(pool.map(ask, ["web", "db"] * 20))


def test_a_stored_query_uses_its_own_token_and_never_shows_it(agent):
    reader = agent.token('node_prefix "" { policy = "read" }\nservice_prefix "" { policy = "read" }')
    query = {"Name": "find", "Service": {"Service": "db"}, "Token": reader}
    made = agent.ask("POST", "query", body=query).body["ID"]
    assert len(agent.ask("GET", "query/find/execute", headers={}).body["Nodes"]) == 1
    owner = agent.token('query "find" { policy = "write" }')
    shown = agent.ask("GET", f"query/{made}", owner).body[0]
    assert shown["Token"] == "<hidden>"
    assert agent.ask("PUT", f"query/{made}", owner, shown).status != 200
    assert len(agent.ask("GET", "query/find/execute", headers={}).body["Nodes"]) == 1


def test_a_services_own_token_registers_that_service_and_its_sidecar(agent):
    web = agent.token(ServiceIdentities=[{"ServiceName": "web"}])
    sidecar = {"Name": "web", "ID": "web-2", "Port": 81, "Connect": {"SidecarService": {}}}
    assert agent.ask("PUT", "agent/service/register", web, sidecar).status == 200
    assert agent.ask("GET", "agent/connect/ca/leaf/web", web).status == 200
    assert agent.ask("GET", "agent/connect/ca/leaf/db", web).status == 403
    authorizer = 'service "db" { policy = "write" }'
    db = agent.token(authorizer)
    assert agent.ask("PUT", "agent/service/register", db, {"Name": "db", "ID": "db-2", "Port": 81}).status == 200
    assert agent.ask("PUT", "agent/service/register", db, {"Name": "db", "ID": "web-2", "Port": 81}).status == 403
    proxy = {"Kind": "connect-proxy", "Name": "edge", "Port": 82, "Proxy": {"DestinationServiceName": "db"}}
    edge = agent.token('service "edge" { policy = "write" }')
    assert agent.ask("PUT", "agent/service/register", edge, proxy).status == 403
    assert agent.ask("PUT", "connect/intentions/exact?source=web&destination=db", db, {"Action": "allow"}).status == 403
    for service_id in ("web-2", "db-2"):
        assert agent.ask("PUT", f"agent/service/deregister/{service_id}").status == 200
    wait_until(
        lambda: [len(agent.ask("GET", f"catalog/service/{name}?cached").body) for name in ("web", "db")] == [1, 1]
    )


def test_a_nodes_own_token_registers_that_node_alone(agent):
    n1 = agent.token(NodeIdentities=[{"NodeName": "n1", "Datacenter": "dc1"}])

    def register(node: str, **more: object) -> int:
        return agent.ask("PUT", "catalog/register", n1, {"Node": node, "Address": "10.0.0.1", **more}).status

    assert [register("n1"), register("n2"), register("n1", Service={"Service": "web"})] == [200, 403, 403]


def test_a_services_own_token_edits_its_defaults_and_leaves_audit_mode_alone(agent):
    shop = agent.token(ServiceIdentities=[{"ServiceName": "shop"}])
    plain = {"Kind": "service-defaults", "Name": "shop"}
    audited = plain | {"Meta": {"mesh-intentions": "audit"}}
    denied = agent.ask("PUT", "config", shop, audited)
    assert (denied.status, "(audit mode). To grant it" in denied.body) == (403, True)
    assert agent.ask("PUT", "config", body=audited).body is True

    def edit(number: int) -> object:
        return agent.ask("PUT", "config", shop, audited | {"MaxInboundConnections": number}).body

    with ThreadPoolExecutor(4) as pool:  # concurrent writes are authorized again, and none is lost as a failed cas
        assert list(pool.map(edit, range(1, 9))) == [True] * 8
    assert agent.ask("PUT", "config", shop, plain).status == 403
    assert agent.ask("DELETE", "config/service-defaults/shop", shop).status == 403


def test_writes_without_a_token_get_a_response_and_are_never_appended(agent):
    def appended() -> int:
        return int(agent.ask("GET", "agent/self").body["Stats"]["raft"]["last_log_index"])

    node = agent.ask("GET", "catalog/nodes").body[0]["Node"]
    writes = [
        ("POST", "query", {"Service": {"Service": "web"}}, 500),
        ("DELETE", f"query/{UNKNOWN}", None, 500),
        ("PUT", f"session/destroy/{UNKNOWN}", None, 200),
        ("PUT", "txn", [{"Session": {"Verb": "delete", "Session": {"ID": UNKNOWN}}}], 200),
        ("PUT", "catalog/register", {"Node": node, "SkipNodeUpdate": True}, 403),
        ("PUT", "acl/bootstrap", None, 403),
        ("POST", "acl/logout", None, 403),
    ]
    for method, path, body, status in writes:
        before = appended()
        assert {agent.ask(method, path, body=body, headers={}).status for _ in range(10)} == {status}, path
        assert appended() - before < 10, path  # the leader may write for itself meanwhile


def test_without_a_token_neither_a_keys_existence_nor_a_protocol_is_revealed(agent):
    gets = [agent.ask("PUT", "txn", "", [{"KV": {"Verb": "get", "Key": key}}])[:2] for key in ("other", "missing")]
    assert gets[0] == gets[1]
    rule = {"Permissions": [{"Action": "allow", "HTTP": {"PathPrefix": "/"}}]}
    assert agent.ask("PUT", "connect/intentions/exact?source=web&destination=db", "", rule).status == 403


def test_an_intention_check_takes_service_read_or_intention_read(agent):
    agent.ask("PUT", "connect/intentions/exact?source=web&destination=cart", body={"Action": "allow"})
    path = "connect/intentions/check?source=web&destination=cart"
    for policy, intentions in (("read", "deny"), ("deny", "read")):
        token = agent.token(f'service "cart" {{ policy = "{policy}" intentions = "{intentions}" }}')
        assert agent.ask("GET", path, token).body == {"Allowed": True}
    denied = agent.ask("GET", path, agent.token('service "web" { policy = "write" }'))
    assert (denied.status, "'service:read' on \"cart\"" in denied.body) == (403, True)


def test_a_malformed_token_grants_no_access(agent):
    for secret in ("<hidden>", "allow", "deny", "manage", "", "anonymous", " ", "null", "*"):
        said = agent.ask("GET", "kv/other", headers={"X-Consul-Token": secret.encode("latin-1")})
        assert said.status == 403, secret
        assert said.body
    assert agent.ask("GET", "kv/other?token=root%0a").status in (200, 403)


def test_mesh_check_reports_what_a_token_may_not_read(agent):
    for token, unknown in (("", "operator:read"), (ROOT, "")):
        # Without a token, almost nothing is checked.
        done = run_mesh(agent.process, "check", token=token, status=1 if unknown else 0)
        assert ("unknown: " in done.output) == bool(unknown)
        assert unknown in done.output
        for name, permission in (("remote-clusters", "mesh:read"), ("peerings", "peering:read")):
            assert (f"{name}: not checked: the ACL token lacks {permission}" in done.output) == bool(unknown)
