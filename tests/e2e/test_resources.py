"""Files as people have them, and what they do to real sidecars."""

import contextlib
import http.client
import json
import os
import re
import subprocess
import sys
import threading
from collections import Counter
from itertools import chain
from pathlib import Path

import pytest

from mesh.kubernetes.catalog import CLUSTER_KEY
from mesh.kubernetes.sync.to_mesh import Instance, transaction
from tests.e2e.echo_services import Shown, world
from tests.e2e.manifest_files import ACCESS_LOG, CANARY, PERMISSIVE, RESILIENCE, STRICT
from tests.support.agents.proxies import CALLER, WORKERS
from tests.support.agents.proxy_fixtures import DEFAULT_SIDES, run_on
from tests.support.gateways.ingresses import ingress
from tests.support.gateways.istio_gateways import gateway, text_of
from tests.support.resources.field_table import manifest


@pytest.fixture(scope="module")
def mesh(tmp_path_factory, proxies):
    workers = 2 if proxies.name == WORKERS else 1
    with world(tmp_path_factory.mktemp("resources"), f"-proxy-workers={workers}") as made:
        if proxies.name != WORKERS:  # Envoy closes its TCP connections when a resource changes the protocol
            made.proxy_config = {"protocol": "http"}
        for version in ("v1", "v2"):
            made.serve("orders", f"orders-{version}", version=version)
            made.serve("inventory", f"inventory-{version}")
        made.serve("vault", namespace="production")
        made.call_from("web", "orders", "inventory", "vault", "payments.example")
        made.start_proxies(proxies)
        made.wait(lambda: json.loads(made.agent.get("/v1/health/connect/web") or b"[]"))
        for service, count in (("orders", 2), ("inventory", 2), ("vault", 1)):
            made.wait(lambda one=service, count=count: len({made.ask(of=one).app for _ in range(20)} - {""}) == count)
        yield made


@pytest.fixture
def apply(mesh, tmp_path):
    """Applies a text as a file, and takes it back after the test."""
    applied: list[Path] = []

    def run(text: str, *flags: str) -> str:
        path = tmp_path / f"{len(applied)}.yaml"
        path.write_text(text)
        applied.append(path)
        return mesh.mesh("apply", *flags, "-f", str(path))

    yield run
    for path in applied:
        mesh.mesh("delete", "-f", str(path))


def is_http(mesh, service):
    """Whether every worker carries its requests, no longer bytes."""
    return all("x-envoy-upstream-service-time" in mesh.ask(of=service).headers for _ in range(20))


def test_a_canary_gets_its_header_and_its_share(mesh, apply):
    assert apply(CANARY) == "VirtualService default/orders created\n"
    canary = {"x-canary": "true"}
    mesh.wait(lambda: {mesh.ask(of="orders", headers=canary).app for _ in range(10)} == {"orders-v2"})
    shares = Counter(mesh.ask(of="orders").app for _ in range(600))
    assert shares.keys() == {"orders-v1", "orders-v2"}
    assert 20 <= shares["orders-v2"] <= 110  # of 60 that are due: six standard deviations
    assert mesh.mesh("get", "-o", "yaml", "virtualservice", "orders") == CANARY
    assert json.loads(mesh.agent.get("/v1/discovery-chain/orders"))["Chain"]["Protocol"] == "auto"


def explained_after_an_ejection(mesh, apply, caller_has_the_rule):
    """Check that a failing instance is ejected at no request's cost, and return what `mesh explain` prints then."""
    told = apply(RESILIENCE)
    assert "h2UpgradePolicy" not in told  # it is in force
    assert "retries: this field is a Mesh extension" in told
    broken, well = mesh.apps["inventory-v1"], mesh.apps["inventory-v2"]
    mesh.wait(caller_has_the_rule)
    broken.status = 503
    try:
        assert {mesh.ask(of="inventory").status for _ in range(100)} == {200}
        broken.seen = well.seen = 0
        assert {mesh.ask(of="inventory").app for _ in range(20)} == {"inventory-v2"}
        assert broken.seen == 0
        return mesh.mesh("explain", "-from", "web", "-to", "inventory")
    finally:
        broken.status = 200


@run_on(WORKERS)
def test_a_failing_instance_is_ejected_and_its_requests_are_repeated(mesh, apply):
    explained = explained_after_an_ejection(mesh, apply, lambda: is_http(mesh, "inventory"))
    assert re.search(r"inventory-v1-sidecar-proxy \S+ ejected by sidecars on dev", explained)


@run_on(*DEFAULT_SIDES)
def test_a_failing_instance_is_ejected_and_only_workers_report_it(mesh, apply, proxies):
    def caller_has_the_rule():
        if envoy := proxies.envoys.running.get((mesh.agent, "web")):
            return envoy.has_settings('"per_try_timeout": "2s"', '"max_pending_requests": 100,')
        (worker,) = json.loads(mesh.agent.get("/v1/agent/proxy/config?service=web"))["Workers"]
        return any(target["PendingMax"] == 100 for target in worker["Targets"])

    explained = explained_after_an_ejection(mesh, apply, caller_has_the_rule)
    assert ("ejected by sidecars" in explained) == (not proxies.is_envoy(CALLER))


def test_strict_takes_no_plain_connection_in_its_namespace(mesh, apply):
    mesh.mesh("apply", "-f", "-", stdin=PERMISSIVE)
    plain = {name: mesh.plain(name) for name in ("vault", "inventory-v1")}
    mesh.wait(lambda: all(responses() for responses in plain.values()))
    apply(STRICT)
    mesh.wait(lambda: not plain["vault"]())
    assert plain["inventory-v1"]()
    assert mesh.ask(of="vault").app == "vault"
    mesh.mesh("delete", "-f", "-", stdin=PERMISSIVE)


@run_on(WORKERS)  # Envoy writes its own access log
def test_the_access_log_has_the_lines_of_the_format(mesh, apply):
    apply(CANARY)
    apply(ACCESS_LOG)
    line = re.compile(
        r'\[\d{4}-\d\d-\d\dT[\d:.]+Z\] "GET /logged HTTP/1\.1" 200 - 0 \d+ \d+ \d+ "-" "-" "[^"]+" "orders" "[\d.:]+"'
    )

    def is_logged() -> bool:
        mesh.ask("/logged", of="orders")
        return line.search(mesh.agent.log.read_text()) is not None

    mesh.wait(is_logged)


POLICY = """
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: orders}
spec:
  selector: {matchLabels: {app: orders}}
  rules:
    - from: [{source: {principals: [cluster.local/ns/default/sa/web]}}]
      to: [{operation: {methods: [GET], paths: [/public/*]}}]
"""


def test_a_policy_allows_only_the_requests_that_it_names(mesh, apply):
    apply(CANARY)
    mesh.wait(lambda: is_http(mesh, "orders"))
    apply(POLICY)
    asked = {("GET", "/private"): 403, ("POST", "/public/a"): 403, ("GET", "/public/a"): 200}

    def answers() -> set[tuple[str, str, int]]:
        """From whichever worker of either instance: they hear of a change one after the other."""
        return {(method, path, mesh.ask(path, of="orders", method=method).status) for method, path in (*asked,) * 20}

    mesh.wait(lambda: answers() == {(*request, status) for request, status in asked.items()})
    assert mesh.ask("/private", of="inventory").status == 200


@run_on(WORKERS)
def test_the_winning_resource_is_named_when_several_apply_to_one_service(mesh, apply):
    splitter = "kind: service-defaults\nname: orders\nprotocol: http\n---\n"
    splitter += "kind: service-splitter\nname: orders\nsplits: [{weight: 100}]\n"
    apply(splitter)
    assert "this resource overrides the routes in the service-splitter of orders" in apply(CANARY)
    again = mesh.mesh("apply", "-f", "-", stdin=CANARY.replace("name: orders", "name: again"), status=1)
    assert "VirtualService default/orders already configures this for orders; merge the two resources" in again
    second = f"{STRICT}---\n{CANARY.replace('name: orders', 'name: again')}"
    place = f":{len(STRICT.splitlines()) + 2}:1: VirtualService default/again: "
    assert place in mesh.mesh("apply", "-f", "-", stdin=second, status=1)
    tcp = "kind: service-defaults\nname: inventory\nprotocol: tcp\n"
    apply(tcp)
    refused = mesh.mesh("apply", "-f", "-", stdin=CANARY.replace("orders", "inventory"), status=1)
    assert "inventory has protocol tcp" in refused
    for kind in ("virtualservice", "virtualservices", "vs"):
        assert mesh.mesh("get", kind).count("in effect\n") == 1
    assert "unknown kind 'virtualservis'" in mesh.mesh("get", "virtualservis", status=1)


TELEMETRY = """
apiVersion: telemetry.istio.io/v1
kind: Telemetry
metadata: {name: quiet}
spec:
  selector: {matchLabels: {app: inventory}}
  accessLogging: [{disabled: true}]
"""


@run_on(WORKERS)  # Envoy writes its own access log
def test_one_service_may_log_nothing(mesh, apply):
    apply(ACCESS_LOG)
    apply(CANARY)
    apply(RESILIENCE)
    apply(TELEMETRY)

    def only_its_caller_logs() -> bool:
        before = len(mesh.agent.log.read_text())
        assert mesh.ask("/quiet", of="inventory").status == 200
        mesh.ask("/loud", of="orders")
        mesh.wait(lambda: "/loud" in mesh.agent.log.read_text()[before:])
        return len(re.findall('"GET /quiet', mesh.agent.log.read_text()[before:])) == 1

    mesh.wait(lambda: is_http(mesh, "inventory") and is_http(mesh, "orders"))
    mesh.wait(only_its_caller_logs)


@run_on(WORKERS)
def test_delete_keeps_what_a_newer_file_still_names(mesh, apply, tmp_path):
    apply(f"{CANARY}---\n{RESILIENCE}")
    command = ("delete", "-f", str(tmp_path / "0.yaml"), "-except", "-")
    assert "no resources in -;" in mesh.mesh(*command, stdin="", status=1)  # the output of a failed conversion
    assert "Nothing to delete" in mesh.mesh(*command, stdin=f"{RESILIENCE}---\n{CANARY}")
    assert mesh.mesh(*command, stdin=RESILIENCE) == "VirtualService default/orders deleted\n"
    assert "DestinationRule" in mesh.mesh("get")


@run_on(WORKERS)
def test_analyze_finds_rules_that_cannot_take_effect(mesh, apply):
    assert mesh.mesh("analyze") == ""
    ejecting = RESILIENCE.replace("maxEjectionPercent: 50", "maxEjectionPercent: 10")
    late = CANARY.replace("orders", "inventory").replace(
        "    - match:", "    - route: [{destination: {host: nobody}}]\n    - match:"
    )
    found = mesh.mesh("analyze", "-f", "-", stdin=f"{ejecting}---\n{late}", status=2)
    codes = [line.rpartition("[")[2] for line in found.splitlines() if line.endswith("]")]
    assert set(codes) == {"never-reached]", "no-instance]", "no-ejection]"}
    assert "cannot eject any instance of inventory: 10% of 2 instances is less than one" in found
    switched_off = re.sub(r"consecutive5xxErrors: \d+", "consecutive5xxErrors: 0", ejecting)
    assert "no-ejection" not in mesh.mesh("analyze", "-f", "-", stdin=switched_off)
    assert mesh.mesh("analyze") == ""
    mesh.mesh("intention", "create", "-deny", "web", "*")
    mesh.mesh("intention", "create", "-allow", "*", "vault")
    hidden = mesh.mesh("analyze", status=2)
    assert "web => *: this intention does not apply to calls to vault: * => vault has higher precedence" in hidden
    for pair in (("web", "*"), ("*", "vault")):
        mesh.mesh("intention", "delete", *pair)


@run_on(WORKERS)
def test_explain_describes_the_handling_of_a_request(mesh, apply):
    asked = ("explain", "-from", "web", "-to", "orders", "-path", "/x?y=z")
    plain = mesh.mesh(*asked)
    assert "No routing rules apply" in plain
    assert "100 % to orders: dev/orders-v1-sidecar-proxy" in plain
    proposed = mesh.mesh(*asked, "-f", "-", stdin=f"{CANARY}---{POLICY}")
    assert "VirtualService default/orders" in proposed
    assert "skipped orders-0: no match for header x-canary = true" in proposed
    assert "orders-1: to v1.orders 90/100, v2.orders 10/100" in proposed
    assert "10 % to v2.orders: dev/orders-v2-sidecar-proxy" in proposed
    assert "Denied (403): orders has ALLOW policies, and none of them matches." in proposed
    canary = mesh.mesh(*asked, "-header", "X-Canary: true", "-f", "-", stdin=CANARY)
    assert "orders-0: to v2.orders" in canary
    assert "Allowed: no intention matches web -> orders, and the default policy is allow." in canary
    assert mesh.mesh(*asked) == plain


TEAPOT = """
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: vault}
spec:
  hosts: [vault]
  http: [{match: [{uri: {exact: /teapot}}], directResponse: {status: 418}}, {route: [{destination: {host: vault}}]}]
"""


def test_a_resource_applies_to_the_service_of_its_namespace(mesh, apply):
    told = apply(TEAPOT)
    assert (
        "vault is in the namespace production, not in default; use the host vault.production.svc.cluster.local" in told
    )
    assert "vault is in the namespace production" in mesh.mesh("analyze", status=2)
    assert "No routing rules apply" in mesh.mesh("explain", "-from", "web", "-to", "vault")
    apply(TEAPOT.replace("{name: vault}", "{name: vault, namespace: production}"))
    mesh.wait(lambda: {mesh.ask("/teapot", of="vault").status for _ in range(12)} == {418})
    assert mesh.ask(of="vault").app == "vault"
    assert "VirtualService production/vault" in mesh.mesh("explain", "-from", "web", "-to", "vault")


@pytest.fixture
def load(mesh):
    """Requests to orders, without an end."""
    is_over = threading.Event()

    def ask() -> None:
        while not is_over.is_set():
            with contextlib.suppress(OSError, http.client.HTTPException):
                mesh.ask(of="orders")

    threads = [threading.Thread(target=ask) for _ in range(2)]
    for thread in threads:
        thread.start()
    yield
    is_over.set()
    for thread in threads:
        thread.join()


CANARY_COMMAND = (
    "canary", "orders", "-from", "v1", "-to", "v2", "-steps", "50,100", "-interval", "1s", "-min-requests", "20",
)  # fmt: skip


def test_a_new_version_gets_all_requests_or_none(mesh, apply, load):
    apply(CANARY)
    told = mesh.mesh(*CANARY_COMMAND).splitlines()
    assert [line for line in told if line.startswith("orders:")] == [
        "orders: 50 % to v2, 50 % to v1",
        "orders: 100 % to v2, 0 % to v1",
    ]
    mesh.wait(lambda: {mesh.ask(of="orders").app for _ in range(20)} == {"orders-v2"})
    assert "Canary default/orders" in mesh.mesh("explain", "-from", "web", "-to", "orders")
    mesh.mesh("delete", "Canary", "orders")
    mesh.apps["orders-v2"].status = 500
    try:
        failed = mesh.mesh(*CANARY_COMMAND, status=1)
    finally:
        mesh.apps["orders-v2"].status = 200
    assert "requests failed" in failed
    assert failed.endswith("orders: 0 % to v2, 100 % to v1\n")
    mesh.wait(lambda: {mesh.ask(of="orders").app for _ in range(20)} == {"orders-v1"})
    assert mesh.ask(of="orders", headers={"x-canary": "true"}).app == "orders-v2"  # testers still see it
    mesh.mesh("delete", "Canary", "orders")


@run_on(WORKERS)
def test_a_stopped_canary_keeps_and_reports_its_share(mesh, load):
    command = [sys.executable, "-m", "agent", *CANARY_COMMAND, "-interval", "60s"]
    environment = {**os.environ, "MESH_HTTP_ADDR": f"{mesh.agent.address}:{mesh.agent.http}"}
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as run:
        assert run.stdout.readline() == "orders: 50 % to v2, 50 % to v1\n"
        run.terminate()
        assert "The current split stays in effect: orders: 50 % to v2, 50 % to v1" in run.stderr.read()
    assert "\n  percent: 50.0\n" in mesh.mesh("get", "-o", "yaml", "Canary")
    mesh.mesh("delete", "Canary", "orders")


@run_on(WORKERS)
def test_a_canary_that_cannot_work_changes_nothing(mesh):
    assert "no healthy instance of v3" in mesh.mesh("canary", "orders", "-from", "v1", "-to", "v3", status=1)
    assert mesh.mesh("get", "Canary", status=1)


PAYMENTS = """
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {{name: payments}}
spec:
  hosts: [payments.example]
  ports: [{{number: 443, name: https}}]
  workloadSelector: {{labels: {{app: payments}}}}
---
apiVersion: networking.istio.io/v1
kind: WorkloadEntry
metadata: {{name: payments-1}}
spec: {{address: {address}, labels: {{app: payments}}, ports: {{https: {port}}}}}
"""


def test_an_upstream_may_lead_out_of_the_mesh(mesh, apply):
    outside = Shown(mesh.agent.address, 17999, "payments")
    try:
        apply(PAYMENTS.format(address=mesh.agent.address, port=17999))
        mesh.wait(lambda: mesh.ask(of="payments.example").app == "payments")
    finally:
        outside.shutdown()
        outside.server_close()


@run_on(WORKERS)
def test_a_diff_describes_a_change_in_words(mesh, apply):
    apply(CANARY)
    proposed = CANARY.replace("weight: 90", "weight: 50").replace("weight: 10", "weight: 50")
    told = mesh.mesh("diff", "-f", "-", stdin=f"{proposed}---{POLICY}", status=2)
    assert "-          weight: 90\n+          weight: 50" in told
    assert "orders:\n  before: every other request: to v1.orders 90/100, v2.orders 10/100" in told
    assert "  after:  every other request: to v1.orders 50/100, v2.orders 50/100" in told
    assert "a policy for app=orders, namespace=default allows web: path /public/*, method GET" in told
    found = json.loads(mesh.mesh("diff", "-format", "json", "-f", "-", stdin=proposed, status=2))
    assert [one["Name"] for one in found["Documents"]] == ["VirtualService default/orders"]
    assert [(one["Subject"], len(one["Before"]), len(one["After"])) for one in found["Traffic"]] == [("orders", 1, 1)]
    assert mesh.mesh("diff", "-f", "-", stdin=CANARY) == ""
    defaults = "{Kind: proxy-defaults, Name: global, Config: {local_connect_timeout_ms: 7000}}"
    assert "+  local_connect_timeout_ms: 7000" in mesh.mesh("diff", "-f", "-", stdin=defaults, status=2)


EXTERNAL = """\
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: pay}
spec: {hosts: [pay.example], ports: [{number: 80, name: http, protocol: HTTP}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: pay}
spec:
  parentRefs: [{group: networking.istio.io, kind: ServiceEntry, name: pay}]
  rules: [{backendRefs: [{group: networking.istio.io, kind: Hostname, name: pay.example, port: 80}]}]
---
Kind: service-intentions
Name: pay.example
Sources: [{Name: "*", Action: deny}, {Name: web, Action: allow}]
"""


@run_on(WORKERS)
def test_rules_for_an_external_host_note_only_their_bypass_and_then_show_no_diff(mesh):
    lines = mesh.mesh("apply", "-f", "-", stdin=EXTERNAL).splitlines()
    notes = [line for line in lines if "Note" in line or "Warning" in line]
    assert ["which bypass the sidecar" in note for note in notes] == [True]
    assert mesh.mesh("diff", "-f", "-", stdin=EXTERNAL) == ""
    mesh.mesh("delete", "-f", "-", stdin=EXTERNAL)


MIXED = """\
apiVersion: v1
kind: Secret
metadata: {name: keys}
stringData: {password: secret}
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: vault}
spec: {host: vault}
"""


@run_on(WORKERS)
def test_every_command_skips_kubernetes_kinds_and_takes_a_namespace(mesh):
    note = "Note: standard input:2:1: Secret keys: skipped: it is a Kubernetes kind\n"

    def run(command, *flags, status=0):
        output = mesh.mesh(command, *flags, "-f", "-", stdin=MIXED, status=status)
        assert output.startswith(note)
        return output.removeprefix(note)

    assert "+++ DestinationRule production/vault" in run("diff", "-n", "production", status=2)
    assert run("analyze", "--namespace=production") == ""
    assert run("apply", "--namespace", "production") == "DestinationRule production/vault created\n"
    assert run("diff", "-n", "production") == ""
    assert "vault" in run("get", "-n", "production")
    for words in (["dr/vault"], ["vs,destinationrules"], ["destinationrules.networking.istio.io", "vault"]):
        assert "vault" in mesh.mesh("get", *words, "-n", "production")
    assert "no DestinationRule in the namespace shop" in mesh.mesh("get", "dr", "-n", "shop", status=1)
    assert "unchanged" in mesh.mesh("apply", "-f", "-", stdin=mesh.mesh("get", "dr", "-o", "yaml"))
    assert "deleted (dry run)" in mesh.mesh("delete", "dr/vault", "-n", "production", "-dry-run")
    assert run("delete") == "DestinationRule default/vault missing\n"
    assert run("delete", "-n", "production") == "DestinationRule production/vault deleted\n"
    assert "only Kubernetes kinds" in mesh.mesh("apply", "-f", "-", stdin=MIXED.partition("---")[0])


@run_on(WORKERS)
def test_a_resource_that_was_applied_as_json_is_printed_as_yaml(mesh, apply):
    spec = {"host": "orders", "from": "v1", "to": "v2", "percent": 0}
    apply(json.dumps({"apiVersion": "mesh/v1", "kind": "Canary", "metadata": {"name": "orders"}, "spec": spec}))
    assert mesh.mesh("get", "-o", "yaml", "Canary").startswith("apiVersion: mesh/v1\nkind: Canary\n")


@run_on(WORKERS)
def test_warn_only_skips_a_permissive_policy_that_is_not_allowed_but_never_a_strict_one(mesh, apply):
    permissive = STRICT.replace("mode: STRICT", "mode: PERMISSIVE")
    output = apply(f"{permissive}---\n{CANARY}", "-warn-only")
    assert "PeerAuthentication production/default skipped\n" in output
    assert "allow_enabling_permissive_mutual_tls" in output
    assert "VirtualService default/orders created\n" in output
    assert mesh.mesh("get", "pa", status=1)
    mixed = f"{STRICT}  selector: {{matchLabels: {{app: vault}}}}\n  portLevelMtls: {{'80': {{mode: PERMISSIVE}}}}\n"
    assert "PERMISSIVE accepts callers" in mesh.mesh("apply", "-warn-only", "-f", "-", stdin=mixed, status=1)


@run_on(WORKERS)
def test_a_dry_run_reports_errors_and_the_notes_of_the_other_documents(mesh):
    invalid = ingress("invalid", spec={"rules": "none"})
    text = "\n---\n".join(map(json.dumps, (invalid, ingress("noted", mirror_target="a"))))
    for flags in ((), ("-warn-only",)):
        output = mesh.mesh("apply", "-dry-run", *flags, "-f", "-", stdin=text, status=1)
        assert "Ingress default/invalid: spec.rules" in output
        assert "mirror-target: this annotation has no effect" in output
        assert ("invalid created" in output, "(controls access)" in output) == (False, bool(flags))


@run_on(WORKERS)
def test_a_route_to_an_undefined_subset_gets_a_warning(mesh):
    route = CANARY.replace("subset: v2", "subset: beta")
    rule = "apiVersion: networking.istio.io/v1\nkind: DestinationRule\nmetadata: {name: a}\n"
    rule += "spec: {host: orders, subsets: [{name: beta}]}\n"
    resolver = "{Kind: service-resolver, Name: orders, Subsets: {beta: {}}}"
    warning = "the subset beta of orders is not defined"
    assert mesh.mesh("apply", "-dry-run", "-f", "-", stdin=route).count("is not defined") == 1
    for definition, is_missing in ((rule, False), (resolver, False), (rule.replace("orders", "inventory"), True)):
        assert (warning in mesh.mesh("apply", "-dry-run", "-f", "-", stdin=f"{route}---\n{definition}")) == is_missing


@run_on(WORKERS)
def test_commands_distinguish_the_two_kinds_named_gateway(mesh):
    listener = {"name": "http", "port": 8099, "protocol": "HTTP"}
    other = manifest("Gateway", {"gatewayClassName": "mesh", "listeners": [listener]}, "twin")
    both = text_of(other, gateway(name="twin"))
    mesh.mesh("apply", "-f", "-", stdin=both)
    assert mesh.mesh("diff", "-f", "-", stdin=both) == ""
    assert mesh.mesh("get", "gateways", "twin", "-o", "yaml").count("name: twin") == 2
    assert "write gateways.networking.istio.io or" in mesh.mesh("delete", "gateway", "twin", status=1)
    assert "Gateway twin deleted" in mesh.mesh("delete", "gtw", "twin")
    assert "Gateway.networking.istio.io twin deleted" in mesh.mesh("delete", "gateway", "twin")


@run_on(WORKERS)
def test_only_its_owner_can_change_each_entry(mesh, apply):
    def change(kind, name, **fields):
        return {"Kind": kind, "Name": name, "Manifest": {"Kind": kind, "Name": name, **fields}}

    def put(owner, *changes):
        return [one["Result"] for one in json.loads(mesh.agent.put(f"/v1/owners/{owner}", changes))]

    rule = {"apiVersion": "networking.istio.io/v1", "kind": "DestinationRule", "metadata": {"name": "owned"}}
    rule["spec"] = {"host": "owned"}
    apply("{Kind: service-defaults, Name: direct}")
    apply("{Kind: service-defaults, Name: plain, Protocol: tcp}")
    assert put(
        "kubernetes/east",
        change("service-splitter", "owned", Splits=[{"Weight": 100}]),  # needs the protocol, which comes later
        change("service-splitter", "plain", Splits=[{"Weight": 100}]),
        change("service-defaults", "owned", Protocol="http"),
        change("service-defaults", "typo", Protokol="http"),
        change("service-defaults", "direct", Protocol="http"),
        {"Kind": "resource", "Name": "DestinationRule/default/owned", "Manifest": rule},
        {"Kind": "resource", "Name": "DestinationRule/default/another", "Manifest": rule},
    ) == ["applied", "conflict", "applied", "invalid", "owned", "applied", "invalid"]
    assert put("kubernetes/west", {"Kind": "service-splitter", "Name": "owned"}) == ["owned"]
    for command in (("apply", "-f", "-"), ("apply", "-dry-run", "-f", "-"), ("delete", "-f", "-")):
        output = mesh.mesh(*command, stdin=json.dumps(rule), status=1)
        assert "DestinationRule default/owned is owned by kubernetes/east" in output
    assert "is owned by kubernetes/east" in mesh.mesh("delete", "service-splitter", "owned", status=1)
    for kind in ("dr", "service-defaults"):
        assert mesh.mesh("get", kind, "owned").split()[-1] == "kubernetes/east"
    assert mesh.mesh("delete", "-owner", "kubernetes/east", "-dry-run").count("deleted (dry run)") == 3
    assert mesh.mesh("delete", "-owner", "kubernetes/east").count("deleted") == 3
    assert json.loads(mesh.agent.get("/v1/owners/kubernetes/east")) == []


@run_on(WORKERS)
def test_deleting_a_kubernetes_clusters_entries_also_removes_its_synced_services(mesh):
    def left():
        rows = (json.loads(mesh.agent.get(path)) for path in ("/v1/catalog/nodes", "/v1/config/service-traffic"))
        return {name for row in chain(*rows) if "kubernetes" in (name := row.get("Node") or row["Name"])}

    for cluster in ("old", "new"):
        endpoint = Instance({"ID": "plain@10.0.0.1:80", "Service": "plain", "Address": "10.0.0.1"}, is_ready=True)
        mesh.agent.put("/v1/txn", transaction(cluster, f"kubernetes-{cluster}-1", [("plain@10.0.0.1:80", endpoint)]))
        meta = {"namespace": cluster, CLUSTER_KEY: cluster}
        mesh.agent.put("/v1/config", {"Kind": "service-traffic", "Name": f"kubernetes_{cluster}", "Meta": meta})
    assert mesh.mesh("delete", "-owner", "kubernetes/old", "-dry-run").count("deleted (dry run)") == 2
    assert len(left()) == 4
    assert "owns nothing" not in mesh.mesh("delete", "-owner", "kubernetes/old")
    assert left() == {"kubernetes-new-1", "kubernetes_new"}
    mesh.mesh("delete", "-owner", "kubernetes/new")
    assert "owns nothing" in mesh.mesh("delete", "-owner", "kubernetes/new")
