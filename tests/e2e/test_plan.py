"""The plan of `mesh diff` and `mesh apply`, and the warnings of every write, on a real agent."""

import json
import os
import random
import threading
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import httpx
import pytest
import yaml

from tests.e2e.commands import run_mesh
from tests.support.agents.processes import AgentProcess, wait_until

pytestmark = pytest.mark.extended

EDITS = int(os.environ.get("FOLDER_EDITS", "15"))
TOKEN = "0b6f3c52-91d4-4e7a-8c15-2f9a7d3e6b40"
DENY = {"Name": "web", "Action": "deny"}


@pytest.fixture(scope="module")
def agent(tmp_path_factory):
    acl = {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": TOKEN}}
    settings, root = {"acl": acl, "default_intention_policy": "allow"}, tmp_path_factory.mktemp("plan")
    agent = AgentProcess("a", root, "-dev", "-proxy-workers=1", settings=settings)
    handler = partial(SimpleHTTPRequestHandler, directory=tmp_path_factory.mktemp("site"))
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as application:
        threading.Thread(target=application.serve_forever, daemon=True).start()
        agent.start()
        try:
            wait_until(lambda: run_mesh(agent, "kv", "put", "k", "v", token=TOKEN, status=None).exit_code == 0)
            upstream = {"destination_name": "api", "local_bind_address": agent.address, "local_bind_port": 19191}
            services = [
                {"name": "api", "port": application.server_port, "connect": {"sidecar_service": {}}},
                {"name": "web", "port": 1, "connect": {"sidecar_service": {"proxy": {"upstreams": [upstream]}}}},
                {"name": "cart", "port": 2},
            ]
            for document in ({"Kind": "service-defaults", "Name": "api", "Protocol": "http"}, {"services": services}):
                run_mesh(agent, "apply", "-f", "-", token=TOKEN, stdin=json.dumps(document))
            wait_until(lambda: call(agent) == 200)
            yield agent
        finally:
            agent.stop()
            application.shutdown()


@pytest.fixture
def mesh(agent):
    return partial(run_mesh, agent, token=TOKEN)


@pytest.fixture
def folder(tmp_path, mesh):
    (tmp_path / "keep.yaml").write_text("Kind: service-defaults\nName: keep\n")
    mesh("apply", "-prune", "-f", str(tmp_path), status=1)  # creates the ID
    return tmp_path


def call(agent):
    return httpx.get(f"http://{agent.address}:19191/", trust_env=False).status_code


def intentions(name, *sources):
    return {"Kind": "service-intentions", "Name": name, "Sources": [*sources]}


def policy(name, path):
    spec = {
        "selector": {"matchLabels": {"app": name}},
        "action": "DENY",
        "rules": [{"to": [{"operation": {"paths": [path]}}]}],
    }
    return {
        "apiVersion": "security.istio.io/v1",
        "kind": "AuthorizationPolicy",
        "metadata": {"name": name},
        "spec": spec,
    }


def generated(rng, name):
    callers = rng.sample(("*", "a", "B"), rng.randint(1, 3))
    service = {"name": name, "port": 10 + int(name[1:]), "check": {"ttl": "1h", "notes": rng.choice("xy")}}
    return [
        intentions(name, *({"Name": caller, "Action": rng.choice(("allow", "deny"))} for caller in callers)),
        {"Kind": "service-defaults", "Name": name, "Protocol": "http", "Meta": {"a": rng.choice("xy")}},
        {"kind": "service-resolver", "name": name, "connect_timeout": rng.choice(("60s", "1m", "5s"))},
        policy(name, rng.choice(("/a", "/b"))),
        {
            "service": service
            | {"tags": [rng.choice("xy")]}
            | ({"connect": {"sidecar_service": {}}} if name == "g0" else {})
        },
    ]


def stored(http):
    """Return a value for each stored object that differs after any change to it."""
    found = {
        row["Name"].replace("/", " ", 1) if "/" in row["Name"] else f"{row['Kind']} {row['Name']}": row["ModifyIndex"]
        for row in http.get("/v1/config").json()
    }
    notes = {check["ServiceID"]: check["Notes"] for check in http.get("/v1/agent/checks").json().values()}
    services = http.get("/v1/agent/services").json()
    return found | {f"service {name}": (row, notes.get(name)) for name, row in services.items() if not row.get("Kind")}


def changes_in(result):
    rows = (line.rpartition(" ") for line in result.stdout.splitlines())
    return {name: change for name, _, change in rows if change not in ("unchanged", "skipped")}


def test_the_plan_equals_what_happens_and_a_second_apply_changes_nothing(agent, mesh, folder):
    rng, url = random.Random(1), f"http://{agent.address}:{agent.http}"
    with httpx.Client(base_url=url, headers={"X-Consul-Token": TOKEN}, trust_env=False, timeout=30) as http:
        for _ in range(EDITS):
            for name in rng.choices(("g0", "g1"), k=4):
                position, document = rng.choice([*enumerate(generated(rng, name))])
                file, chance = folder / f"{name}-{position}.yaml", rng.random()
                if chance < 0.25:
                    file.unlink(missing_ok=True)
                elif chance < 0.32:
                    mesh("intention", "create", "-replace", rng.choice("ac"), name)
                elif chance < 0.4:
                    mesh("apply", "-f", "-", stdin=json.dumps(document))
                else:
                    file.write_text(yaml.safe_dump(document, sort_keys=rng.random() < 0.5))
            flags = "-f", str(folder), *rng.choice(((), ("-prune",), ("-prune",), ("-prune", "-adopt")))
            before, preview = stored(http), mesh("diff", "-format=json", *flags, status=None)
            planned = {row["Name"]: row["Change"] for row in json.loads(preview.stdout)["Documents"]}
            assert preview.exit_code == (2 if planned else 0)
            assert stored(http) == before
            printed, after = changes_in(mesh("apply", *flags)), stored(http)
            happened = {
                name: "created" if name not in before else "changed" if name in after else "deleted"
                for name in before | after
                if before.get(name) != after.get(name)
            }
            assert planned == printed == happened
            assert (changes_in(mesh("apply", *flags)), stored(http)) == ({}, after)


def test_a_reader_sees_what_pruning_deletes_and_opens(agent, mesh, folder):
    rules = '-rules=mesh = "read"\nservice_prefix "" { policy = "read" }'
    mesh("acl", "policy", "create", "-name=reader", rules)
    reader = json.loads(mesh("acl", "token", "create", "-policy-name=reader", "-format=json").stdout)["SecretID"]
    (folder / "deny.json").write_text(json.dumps(intentions("api", DENY)))
    mesh("apply", "-f", str(folder))
    assert call(agent) == 403
    (folder / "deny.json").unlink()
    assert "service-intentions api has left the folder" in mesh("diff", "-f", str(folder), token=reader).stderr
    shown = mesh("diff", "-prune", "-f", str(folder), token=reader, status=2).stdout
    mesh("apply", "-prune", "-f", str(folder))
    for text in ("service-intentions api deleted", "-  Action: deny", "would be opened"):
        assert text in shown


@pytest.mark.parametrize(
    "command", [("apply", "-f", "-"), ("config", "write", "-"), ("intention", "create", "-file", "-")]
)
@pytest.mark.parametrize(
    ("service", "source", "note"),
    [
        ("api", DENY, "denies recent calls: web => api"),
        ("cart", DENY, "cart has no sidecar"),
        ("api", DENY | {"Name": "webb"}, "did you mean web?"),
        ("api", DENY | {"Name": "web,shop"}, "no caller can have the name"),
        ("api", {"Name": "web", "Permissions": [{"Action": "deny", "HTTP": {"PathPrefix": "/a*"}}]}, "a literal *"),
    ],
)
def test_every_way_of_writing_gets_the_warning_once(mesh, command, service, source, note):
    document = intentions(service, source)
    if command[0] == "intention":
        document = {"DestinationName": service} | {key.replace("Name", "SourceName"): source[key] for key in source}
    printed = mesh(*command, stdin=json.dumps(document)).stderr
    mesh("delete", "service-intentions", service)
    assert printed.count(note) == 1, printed
    assert ("recent calls:" in printed) == ("recent calls:" in note)


CLOSED = "outboundTrafficPolicy: {mode: REGISTRY_ONLY}\n"
METRICS = "defaultProviders: {metrics: [prometheus]}\n"


def test_settings_that_omit_a_restriction_are_rejected_and_a_deletion_names_it(mesh):
    mesh("apply", "-f", "-", stdin=CLOSED)
    rejection = mesh("apply", "-f", "-", stdin=METRICS, status=1).stderr
    assert "standard input:1:1: MeshConfig default/mesh omits the stored restriction" in rejection
    assert "REGISTRY_ONLY" in mesh("delete", "-f", "-", stdin=METRICS).stderr
    mesh("apply", "-f", "-", stdin=CLOSED)
    assert "REGISTRY_ONLY" not in mesh("apply", "-f", "-", stdin=CLOSED.replace("REGISTRY_ONLY", "ALLOW_ANY")).stderr
    mesh("delete", "-f", "-", stdin=METRICS)


def test_appending_to_the_stored_settings_keeps_them_or_is_rejected(mesh):
    def appended(text):
        return mesh("get", "-f", "-", "-o", "yaml", stdin=text).stdout + text

    mesh("apply", "-f", "-", stdin=appended(CLOSED))
    assert "restriction" not in mesh("apply", "-f", "-", stdin=appended(METRICS)).stderr
    assert CLOSED in appended("accessLogFile: /dev/stdout\n")
    mesh("apply", "-f", "-", stdin=appended(METRICS), status=1)
    mesh("apply", "-f", "-", stdin=f"meshConfig:\n  {CLOSED}")
    mesh("apply", "-f", "-", stdin=appended(METRICS), status=1)
    mesh("delete", "-f", "-", stdin=METRICS)


def test_a_config_entry_names_the_restriction_that_it_had(mesh):
    closed = {"Kind": "mesh", "TransparentProxy": {"MeshDestinationsOnly": True}}
    mesh("config", "write", "-", stdin=json.dumps(closed))
    printed = mesh("config", "delete", "-kind", "mesh", "-name", "mesh").stderr
    assert "MeshDestinationsOnly: true" in printed


def test_apply_and_diff_name_the_calls_that_a_removed_provider_denies(agent, mesh):
    provider = "extensionProviders: [{name: login, envoyExtAuthzHttp: {service: cart, port: 2, failOpen: true}}]"
    custom = policy("api", "/")
    custom["spec"] |= {"action": "CUSTOM", "provider": {"name": "login"}}
    assert call(agent) == 200
    mesh("apply", "-f", "-", stdin=f"{provider}\n---\n{json.dumps(custom)}")
    shown = mesh("diff", "-f", "-", stdin="extensionProviders: []", status=2).stdout
    printed, status = mesh("apply", "-f", "-", stdin="extensionProviders: []").stderr, call(agent)
    mesh("delete", "-f", "-", stdin=f"{METRICS}---\n{json.dumps(custom)}")
    assert (status, "would be cut" in shown, "recent calls: web => api" in printed) == (403, True, True), shown


def test_a_deny_that_stays_in_audit_mode_is_not_reported_as_a_cut(agent, mesh):
    mesh("intention", "create", "-audit", "web", "api")
    printed, status = mesh("apply", "-f", "-", stdin=json.dumps(intentions("api", DENY))).stderr, call(agent)
    mesh("delete", "service-intentions", "api")
    assert (status, "web stays in audit mode" in printed, "recent calls:" in printed) == (200, True, False)


def test_deleting_an_allow_that_is_in_use_warns(mesh):
    mesh("intention", "create", "web", "api")
    assert "recent calls:" not in mesh("intention", "create", "-deny", "*", "api").stderr
    assert "denies recent calls: web => api" in mesh("intention", "delete", "web", "api").stderr
    mesh("delete", "service-intentions", "api")


@pytest.mark.parametrize("path", ["/admin ", "/admin, /internal", "/admin - /internal"])
def test_a_policy_with_whitespace_in_a_path_gets_a_note(mesh, path):
    assert "is a single path" in mesh("apply", "-dry-run", "-f", "-", stdin=json.dumps(policy("api", path))).stderr


@pytest.mark.parametrize(
    ("operation", "note"),
    [
        ({"paths": ["/admin/.*"]}, "write /admin/* to"),
        ({"hosts": ["http://api"]}, "no request has the host"),
        ({"notHosts": ["a, b"]}, "no request has the host"),
        ({"methods": ["DELTE"]}, "did you mean DELETE?"),
        ({"paths": ["/.*", "/index.*"], "hosts": ["*.test:80"], "methods": ["post", "PROPPATCH", "PURGE"]}, ""),
    ],
)
def test_only_a_mistyped_operation_gets_a_note(mesh, operation, note):
    document = policy("api", "/")
    document["spec"]["rules"] = [{"to": [{"operation": operation}]}]
    printed = mesh("apply", "-dry-run", "-f", "-", stdin=json.dumps(document)).stderr
    assert note in printed if note else "Note:" not in printed and "Warning:" not in printed


def test_no_command_shows_a_denial_for_a_service_without_a_sidecar(mesh):
    mesh("intention", "create", "-deny", "*", "cart")
    for command in ("analyze", "check", "intention check web cart", "explain -from web -to cart"):
        printed = mesh(*command.split(), status=None).output
        assert "cart has no sidecar" in printed
    assert "Denied" not in printed
    mesh("delete", "service-intentions", "cart")


@pytest.mark.parametrize(
    ("sentence", "status", "message"),
    [
        ("nothing may call cart", 1, "cart has no sidecar"),
        ("web may call cart", 0, "cart has no sidecar"),
        ("user:ann may not call api", 1, "user:METHOD/NAME"),
        ("user:sso/ann may not call api", 0, "no intention names user:sso/ann"),
        ("web may call apii", 0, "did you mean api?"),
    ],
)
def test_an_expectation_that_proves_nothing_is_not_silent(mesh, sentence, status, message):
    text = json.dumps({"Kind": "expectations", "Expect": [sentence]})
    assert mesh("diff", "-f", "-", stdin=text, status=status).stderr.count(message) == 1


def write_service(folder, name, *, sidecar, **fields):
    connect = {} if sidecar is None else {"connect": {"sidecar_service": sidecar}}
    (folder / "service.json").write_text(json.dumps({"service": {"name": name, "port": 3} | connect | fields}))


@pytest.mark.parametrize(("name", "others"), [("till", []), ("safe", ["web may call api"])])
def test_expectations_are_checked_with_the_services_of_the_same_apply(mesh, folder, name, others):
    apply, deny = partial(mesh, "apply", "-f", str(folder)), policy(name, "/")
    deny["spec"] |= {"selector": {"matchLabels": {"tier": name}}, "rules": [{}]}
    expected = {"Kind": "expectations", "Expect": [f"web may not call {name}", *others]}
    (folder / "rules.yaml").write_text(yaml.safe_dump_all([deny, expected]))
    write_service(folder, name, sidecar=None)
    assert f"{name} has no sidecar" in apply(status=1).stderr
    write_service(folder, name, sidecar={}, meta={"tier": name})
    assert "not registered" not in mesh("diff", "-f", str(folder), status=2).stderr
    mesh("services", "register", f"-name={name}", "-port=3")
    apply("-adopt")
    write_service(folder, name, sidecar={})
    assert "web would be allowed" in apply(status=1).stderr
    write_service(folder, name, sidecar=None)
    assert f"{name} has no sidecar" in apply("-prune", status=1).stderr
    apply()


@pytest.mark.parametrize(("name", "sidecar"), [("mail", {}), ("news", {"meta": {"a": "b"}})])
def test_a_sidecar_that_left_its_definition_is_pruned_or_named(mesh, folder, name, sidecar):
    flags, proxy = ("-prune", "-f", str(folder)), f"{name}-sidecar-proxy"
    write_service(folder, name, sidecar=sidecar)
    mesh("apply", *flags)
    write_service(folder, name, sidecar=None)
    assert "its sidecar stays" in mesh("apply", "-f", str(folder)).stderr
    if sidecar:
        assert f"mesh services deregister -id {proxy}" in mesh("apply", *flags).stderr
        mesh("services", "deregister", "-id", proxy)
    else:
        assert mesh("diff", *flags, status=2).stdout == f"service {proxy} deleted (dry run)\n"
        assert changes_in(mesh("apply", *flags)) == {f"service {proxy}": "deleted"}
    assert {name, proxy}.intersection(mesh("catalog", "services").stdout.split()) == {name}
    assert proxy not in mesh("diff", *flags).output
