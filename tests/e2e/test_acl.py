"""A closed cluster as its operators use it: `mesh acl`, and py-consul, a client made for Consul."""

import json
import re
import time
from collections.abc import Callable, Iterator
from functools import partial

import consul
import pytest
from click.testing import Result
from consul.exceptions import ACLPermissionDenied

from tests.e2e.commands import run_mesh
from tests.support.agents.processes import AgentProcess, wait_until
from tests.support.credentials.issuers import pem, token

ROOT = "root"  # as Consul's own tests call it
ACL = {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": ROOT, "agent_recovery": "rescue"}}

Run = Callable[..., Result]


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[AgentProcess]:
    running = AgentProcess("dev", tmp_path_factory.mktemp("acl"), "-dev", settings={"acl": ACL})
    running.start()
    try:
        wait_until(lambda: b"Accessor" in running.get(f"/v1/acl/token/self?token={ROOT}"), why=running.log.read_text)
        yield running
    finally:
        running.stop()
    assert "rescue" not in running.log.read_text()


@pytest.fixture
def mesh(agent: AgentProcess) -> Run:
    return partial(run_mesh, agent, token=ROOT)


def cut(result: Result, label: str) -> str:
    """As scripts do it."""
    found = re.search(rf"^{label}: +(\S+)$", result.output, re.MULTILINE)
    assert found is not None, result.output
    return found[1]


def test_a_service_gets_a_token_of_its_own_and_no_more_than_it_needs(mesh, tmp_path):
    rules = tmp_path / "shop.hcl"
    rules.write_text('key_prefix "shop/" { policy = "read" }\n')
    mesh("acl", "policy", "create", "-name=shop", f"-rules=@{rules}")
    made = mesh("acl", "token", "create", "-description=shop", "-policy-name=shop", "-service-identity=shop")
    secret, accessor = cut(made, "SecretID"), cut(made, "AccessorID")
    mesh("kv", "put", "shop/a", "1")
    assert mesh("kv", "get", "shop/a", token=secret).stdout == "1\n"
    refused = mesh("kv", "put", "shop/a", "2", token=secret, status=1).output
    grant = f"mesh acl grant {accessor} key:write shop/a"
    assert grant in refused
    mesh(*grant.split()[1:])
    mesh("kv", "put", "shop/a", "2", token=secret)
    mesh("acl", "grant", accessor[:8], "key:write", "shop/b", "-prefix")
    mesh("kv", "put", "shop/bc", "2", token=secret)
    mesh("acl", "token", "delete", "-accessor-id", accessor)
    assert "ACL not found" in mesh("kv", "get", "shop/a", token=secret, status=1).output


def test_a_grant_raises_a_read_rule_and_fails_against_a_deny_rule(mesh):
    rules = 'key "menu" { policy = "read" }\nkey "safe" { policy = "deny" }'
    mesh("acl", "policy", "create", "-name=waiter", f"-rules={rules}")
    made = mesh("acl", "token", "create", "-policy-name=waiter")
    secret, accessor = cut(made, "SecretID"), cut(made, "AccessorID")
    mesh("acl", "grant", accessor, "key:write", "menu")
    mesh("kv", "put", "menu", "soup", token=secret)
    assert "policy waiter" in mesh("acl", "grant", accessor, "key:write", "safe", status=1).output
    mesh("kv", "put", "safe", "open", token=secret, status=1)


def test_a_role_change_applies_to_all_its_tokens(mesh):
    mesh("acl", "role", "create", "-name=ops", "-node-identity=n1:dc1", "-templated-policy=builtin/dns")
    made = mesh("acl", "token", "create", "-role-name=ops")
    secret, accessor = cut(made, "SecretID"), cut(made, "AccessorID")
    mesh("operator", "raft", "list-peers", token=secret, status=1)
    mesh("acl", "policy", "create", "-name=operator", '-rules=operator = "read"')
    shown = mesh("acl", "role", "update", "-name=ops", "-policy-name=operator").output
    assert "n1 (Datacenter: dc1)" in shown
    mesh("operator", "raft", "list-peers", token=secret)
    changed = mesh("acl", "token", "update", "-accessor-id", accessor, "-append-service-identity=web:dc1,dc2").output
    assert "web (Datacenters: dc1, dc2)" in changed
    assert "- ops" in changed
    twin = mesh("acl", "token", "clone", "-accessor-id", accessor, "-description=twin")
    mesh("operator", "raft", "list-peers", token=cut(twin, "SecretID"))
    assert "ops:" in mesh("acl", "role", "list").output
    mesh("acl", "role", "delete", "-name=ops")
    mesh("operator", "raft", "list-peers", token=secret, status=1)


def test_a_suspicious_policy_gets_a_warning_and_an_invalid_one_is_rejected(mesh):
    made = mesh("acl", "policy", "create", "-name=odd", '-rules=service "" { policy = "read" }')
    assert 'to match all names, use service_prefix ""' in made.stderr
    wrong = mesh("acl", "policy", "create", "-name=wrong", '-rules=servce "web" { policy = "read" }', status=1)
    assert "did you mean service?" in wrong.output
    assert "more than one policy" in mesh("acl", "policy", "read", "-id=0000", status=1).output


def test_auth_methods_and_templates_can_be_managed(mesh):
    config = json.dumps({"JWTValidationPubKeys": [pem()], "BoundAudiences": ["mesh"]})
    mesh("acl", "auth-method", "create", "-type=jwt", "-name=ci", f"-config={config}", "-max-token-ttl=1h")
    assert "1h0m0s" in mesh("acl", "auth-method", "update", "-name=ci", "-description=CI").output
    rule = mesh("acl", "binding-rule", "create", "-method=ci", "-bind-type=role", "-bind-name=ops")
    assert cut(mesh("acl", "binding-rule", "list", "-method=ci"), "ID") == cut(rule, "ID")
    mesh("acl", "auth-method", "delete", "-name=ci")
    assert mesh("acl", "binding-rule", "list").output == ""
    assert 'node "n1"' in mesh("acl", "templated-policy", "preview", "-name=builtin/node", "-var=name:n1").output


def test_a_login_gives_a_token_until_logout(mesh, tmp_path):
    proof, sink = tmp_path / "proof", tmp_path / "token"
    config = {"JWTValidationPubKeys": [pem()], "BoundAudiences": ["api"], "ClaimMappings": {"sub": "who"}}
    mesh("acl", "policy", "create", "-name=ann", '-rules=key_prefix "ann/" { policy = "write" }')
    mesh("acl", "auth-method", "create", "-type=jwt", "-name=corp", f"-config={json.dumps(config)}")
    mesh("acl", "binding-rule", "create", "-method=corp", "-bind-type=policy", "-bind-name=${value.who}")
    login = ("login", "-method=corp", f"-bearer-token-file={proof}", f"-token-sink-file={sink}", "-meta=host=a")
    now_s = int(time.time())
    proof.write_bytes(token(at_s=now_s, iat=now_s) + b"\n")
    mesh(*login, token="")
    assert sink.stat().st_mode & 0o777 == 0o600
    mesh("kv", "put", f"-token-file={sink}", "ann/a", "1", token="")
    assert 'token created via login: {"host": "a"}' in mesh("acl", "token", "list").output
    mesh("logout", f"-token-file={sink}", token="")
    assert "ACL not found" in mesh("kv", "get", f"-token-file={sink}", "ann/a", token="", status=1).output
    proof.write_bytes(token(at_s=now_s, iat=now_s, exp=now_s - 100))
    denied = mesh(*login, token="", status=1).output
    assert "rejected the token: Jwt is expired" in denied
    assert "Check the bearer token" in denied
    assert "Pass an ACL token" not in denied
    assert "mesh acl token delete" in mesh("logout", status=1).output
    mesh("acl", "auth-method", "delete", "-name=corp")


def test_a_py_consul_transaction_is_authorized_by_a_token_in_the_session_headers(agent):
    """py-consul 1.8.0 does not send the client's token in `txn.put`; this is the documented workaround."""
    client = consul.Consul(host=agent.address, port=agent.http)
    write = [{"KV": {"Verb": "set", "Key": "txn/a", "Value": "MQ=="}}]
    with pytest.raises(consul.ConsulException, match="anonymous"):
        client.txn.put(write)
    client.http.session.headers["X-Consul-Token"] = ROOT
    assert client.txn.put(write)["Results"][0]["KV"]["Key"] == "txn/a"


def test_the_recovery_token_works_only_for_this_agent(mesh):
    mesh("info", token="rescue")
    mesh("kv", "put", "private", "1")
    mesh("kv", "get", "private", token="rescue", status=1)


def test_the_recovery_token_deregisters_a_service_but_registers_none(mesh):
    mesh("services", "register", "-name=orphan", token="rescue", status=1)
    mesh("services", "register", "-name=orphan")
    mesh("services", "deregister", "-id=orphan", token="", status=1)
    mesh("services", "deregister", "-id=orphan", token="rescue")
    assert "orphan" not in mesh("catalog", "services").stdout


def test_the_recovery_token_can_rotate_itself(mesh):
    mesh("acl", "set-agent-token", "recovery", "rotated", token="rescue")
    mesh("info", token="rescue", status=1)
    mesh("acl", "set-agent-token", "recovery", "rescue", token="rotated")


def test_warn_mode_allows_everything_except_obtaining_a_token(mesh, tmp_path):
    mesh("kv", "put", "open", "1", token="", status=1)
    mesh("acl", "mode", "warn")
    try:
        mesh("kv", "put", "open", "1", token="")
        for way in (
            ("acl", "token", "list"),
            ("acl", "token", "create", "-policy-name=global-management"),
            ("acl", "mode", "off"),
            ("snapshot", "save", str(tmp_path / "backup")),
        ):
            assert "lacks permission 'acl:" in mesh(*way, token="", status=1).output, way
    finally:
        assert mesh("acl", "mode", "deny").stdout == "deny, default policy: deny\n"
    mesh("kv", "put", "open", "1", token="", status=1)


def test_a_consul_client_works_with_acls(agent):
    client = consul.Consul(host=agent.address, port=agent.http, token=ROOT)
    policy = client.acl.policy.create(name="py", rules={"key_prefix": {"": {"policy": "read"}}})
    role = client.acl.role.create(name="py", policies_id=[policy["ID"]])
    token = client.acl.token.create(description="py", roles_id=[role["ID"]])
    assert token["Roles"][0]["Name"] == "py"
    assert client.acl.token.read(accessor_id=token["AccessorID"])["SecretID"] == token["SecretID"]
    client.kv.put("py", "1")
    mine = consul.Consul(host=agent.address, port=agent.http, token=token["SecretID"])
    assert mine.kv.get("py")[1]["Value"] == b"1"
    with pytest.raises(ACLPermissionDenied):
        mine.acl.token.list()
    assert client.acl.token.delete(accessor_id=token["AccessorID"]) is True
    with pytest.raises(ACLPermissionDenied):
        mine.kv.get("py")


def test_no_secret_is_in_the_log(agent, mesh):
    made = mesh("acl", "token", "create", "-service-identity=web")
    secret = cut(made, "SecretID")
    mesh("kv", "get", "x", token=secret, status=1)
    mesh("info", token="rescue")
    agent.get("/v1/kv/logged-last")
    wait_until(lambda: "logged-last" in agent.log.read_text(), why=agent.log.read_text)
    log = agent.log.read_text()
    assert secret not in log
    assert "rescue" not in log
