"""Expectations, and the permissions for learning, on a real agent. tests/advice learns from real applications."""

import json
from functools import partial

import pytest
import yaml

from tests.e2e.commands import run_mesh
from tests.support.agents.processes import AgentProcess, wait_until

pytestmark = pytest.mark.extended

TOKEN = "5c1d2a9e-7b64-4f0a-9d53-0e8f6a3b1c27"
ONLY_GET = {"Permissions": [{"Action": "allow", "HTTP": {"Methods": ["GET"]}}]}
HTTP = {"Kind": "service-defaults", "Name": "db", "Protocol": "http"}
DENY_ALL = {
    "apiVersion": "security.istio.io/v1",
    "kind": "AuthorizationPolicy",
    "metadata": {"name": "closed"},
    "spec": {"action": "DENY", "rules": [{}]},
}


@pytest.fixture(scope="module")
def mesh(tmp_path_factory):
    acl = {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": TOKEN}}
    settings = {"acl": acl, "default_intention_policy": "deny"}
    agent = AgentProcess("s1", tmp_path_factory.mktemp("learning"), "-dev", settings=settings)
    agent.start()
    try:
        wait_until(lambda: json.loads(agent.get("/v1/connect/ca/roots") or "{}").get("Roots"))
        run_mesh(agent, "intention", "learn", "db", token=TOKEN)
        yield partial(run_mesh, agent, token=TOKEN)
    finally:
        agent.kill()


def allowing(*names, destination="db", **fields):
    sources = [{"Name": name, **(fields or {"Action": "allow"})} for name in names]
    return {"Kind": "service-intentions", "Name": destination, "Sources": sources}


def write(folder, sentence, *rules):
    (folder / "expect.yaml").write_text(yaml.safe_dump({"Kind": "expectations", "Expect": [sentence]}))
    (folder / "rules.yaml").write_text(yaml.safe_dump_all(rules))


@pytest.mark.parametrize(
    ("sentence", "rules", "reason"),
    [
        ("nothing but web, api may call db", [allowing("web", "api")], ""),
        ("web may call db", [allowing("api")], "web would be denied (the default policy)"),
        ("web may call db", [allowing("web"), DENY_ALL], "deny by policy"),
        ("web may call db", [HTTP, allowing("web", **ONLY_GET)], ""),
        ("web may call db with POST /", [HTTP, allowing("web", **ONLY_GET)], "no permission matches"),
        ("web may not call db", [HTTP, allowing("web", **ONLY_GET)], "web would be allowed"),
        ("nothing but web may call db", [allowing("*")], "any other service would be allowed"),
        ("nothing but web may call db", [allowing("job", destination="*")], "job would be allowed"),
        ("nothing but web may call db", [allowing("group:sso/ops")], "group:sso/ops would be allowed"),
        ("nothing may call db", [HTTP | {"Meta": {"mesh-intentions": "audit"}}], "(audit mode)"),
        ("web can call db", [HTTP], "is invalid"),
    ],
)
def test_diff_names_a_broken_expectation_also_during_learning(mesh, tmp_path, sentence, rules, reason):
    write(tmp_path, sentence, *rules)
    output = mesh("diff", "-f", str(tmp_path), status=1 if reason else 2).output
    assert reason in output
    assert (sentence in output) == bool(reason)


def test_an_intention_from_a_command_is_no_difference(mesh):
    mesh("intention", "create", "web", "mail")
    mesh("diff", "-f", "-", stdin=json.dumps(allowing("web", destination="mail")))


def test_only_the_intentions_of_services_are_listed_as_unused(mesh):
    for destination in ("idle", "pay.example"):
        mesh("intention", "create", "cron", destination)
    unused = json.loads(mesh("intention", "suggest", "-format=json").stdout)["Unused"]
    assert [one["Destination"] for one in unused if one["Source"] == "cron"] == ["idle"]


def test_pruning_cannot_break_an_expectation(mesh, tmp_path):
    apply, other = partial(mesh, "apply", "-prune", "-f", str(tmp_path)), allowing("web", destination="queue")
    write(tmp_path, "web may call cache", allowing("web", destination="cache"), other)
    apply(status=1)  # creates the folder's ID
    apply()
    write(tmp_path, "web may call cache", other)
    assert '"web may call cache"' in apply(status=1).output
    mesh("intention", "check", "web", "cache")


def test_learning_lifts_no_authorization_policy(mesh):
    explain = partial(mesh, "explain", "-from", "web", "-to", "db", status=None)
    assert "db is learning" in explain().output
    assert "closed denies it" in explain("-f", "-", stdin=json.dumps(DENY_ALL)).output


def test_a_team_learns_only_for_its_own_service(mesh):
    mesh("acl", "policy", "create", "-name=team", '-rules=service "pay" { policy = "write", intentions = "write" }')
    token = json.loads(mesh("acl", "token", "create", "-policy-name=team", "-format=json").stdout)["SecretID"]
    assert "on for service:pay" in mesh("intention", "learn", "pay", token=token).output
    for selection in (["db"], ["-stop", "db"], ["-all"], ["-namespace=pay"], ["-project=pay"]):
        assert "Permission denied" in mesh("intention", "learn", *selection, token=token, status=1).output
    assert "service:db" not in mesh("intention", "learn", "db", token="", status=1).output
