"""The hosts that a release's `mesh init` and `mesh join` set up start from their own files, and lose nothing."""

import json
import re
import shlex
import sys
import tarfile
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec
import pytest

from agent.root.compose.projects import PROJECTS, REMOVED_PROJECTS
from agent.upgrade.outcome import FINAL
from mesh.state.backups.encryption import KEY_PREFIX, WRONG_KEY
from mesh.workloads.project_record import AddedProject
from tests.e2e.dated_agent import dated_program
from tests.e2e.releases import release_param
from tests.manual.hosts import Shell
from tests.manual.pages import File
from tests.support.host.namespaces import needs_namespaces
from tests.tools.record_installed import (
    AS_HOST,
    AS_INVITED,
    AS_OPERATOR,
    AS_USER,
    CRASH_REPORT,
    CRASHED,
    EDITED_FILE,
    EDITED_PROJECT,
    FOLDER_ID,
    HOSTS,
    IN_MAINTENANCE,
    ISSUER,
    JSON_LOG,
    LINKED_UNITS,
    MESSAGES,
    OWN_OVERRIDE,
    PATH_LOG,
    PAY_PORT,
    PROJECT,
    REGISTRATIONS,
    SAVED,
    SIDECAR_PORTS,
    SITE,
    STOPPED,
    WITHDRAWN_SITE,
    call_api_as,
    call_from,
    call_from_billing,
    enrollment,
    expect,
    expect_versions,
    hosts_with,
    registration,
    sidecar_ports,
    start_containers,
    start_registering_applications,
)
from tests.tools.record_release import RELEASED, RELEASES

pytestmark = needs_namespaces

RECORDED = [release for release in RELEASES if (RELEASED / release / "installed.snap").exists()]
AGE_S = 3600  # the client's stored token lasts a day
WITHOUT_OWNERS = "2151a103"  # it also has no host tokens, containers, units or users
BEFORE_0_6 = (WITHOUT_OWNERS, "e7d0d2d4")  # without projects, pairs, invitations, revocations or a recovery key
BEFORE_0_7 = (*BEFORE_0_6, "fd6d0e17")  # without service records, stored inputs, intention sources or notifications
BEFORE_0_8 = (*BEFORE_0_7, "cc2c5015")  # without linked registrations, instance records, stored tokens or providers
_CAPTURED_BY_BILLING = '.Workloads[] | select(.ID == "billing") | .Captured[]? | join(":")'


@pytest.fixture(
    scope="module", params=[release_param(path.parent.name, path) for path in sorted(RELEASED.glob("*/installed.snap"))]
)
def backup(request) -> Path:
    return request.param


@contextmanager
def recorded_hosts(release: str, folder: Path, running: tuple[str, ...] = HOSTS) -> Iterator[tuple[Shell, Shell]]:
    """Yield the server and the client. Only the `running` ones get their files, and start their agents."""
    with tarfile.open(RELEASED / release / "server1.tar.xz") as archive:
        ahead_s = max(member.mtime for member in archive) + AGE_S - time.time()
    with hosts_with(folder, [sys.executable, "-c", dated_program(ahead_s)]) as shells:
        if release != WITHOUT_OWNERS:
            start_containers(shells["host1"])
        if release not in BEFORE_0_8:
            start_registering_applications(shells["host1"])
        for name in running:  # the crash check would take the recorded log for this test's
            shells[name].require(f"tar -C / --exclude=worker.log -xf {RELEASED / release / name}.tar.xz")
            if name == "server1":
                shells[name].require(
                    f"echo {shlex.quote(msgspec.json.encode(FINAL).decode())} >/var/lib/mesh/upgrade-check"
                )
            shells[name].require("[ ! -d /etc/mesh.d/closed-ports ] || mesh workloads close-ports")  # as at a boot
            shells[name].require("systemctl start mesh")
        yield tuple(shells.values())


@pytest.fixture(scope="module")
def started(backup, tmp_path_factory) -> Iterator[tuple[Shell, Shell]]:
    with recorded_hosts(backup.parent.name, tmp_path_factory.mktemp("installed")) as shells:
        yield shells


def read(shell: Shell, path: str) -> object:
    return json.loads(shell.require(f"curl -s --fail-with-body {AS_OPERATOR} 'localhost:8500{path}'"))


def expect_status(shell: Shell, arguments: str, status: int) -> None:
    expect(shell, f"curl -sk -o /dev/null -w '%{{http_code}}' {arguments}", str(status))


def assert_traffic(host: Shell) -> None:
    expect(host, "curl -s localhost:9191", "api")
    expect_status(host, "localhost:9191/checked", 403)  # its authorization service does not run
    expect(host, "curl -sk --connect-to ::127.0.0.1:8443 https://shop.example", "web")
    ingress, guarded = (f"-H 'Host: {name}.example' localhost:8080" for name in ("ingress", "guarded"))
    expect(host, f"curl -s {ingress}/old/cart", "web GET /echo/cart")
    expect(host, f"curl -s {ingress}/missing", "404 Not Found")  # `mesh init` hides the details
    expect(host, f"curl -si {guarded}/", "set-cookie: visit=...")
    for route in (f"{ingress}/old/cart", guarded):
        expect_status(host, f"-d {'x' * 2000} {route}", 413)
    expect_status(host, f"{guarded}/password", 401)
    expect_status(host, f"-u ann:secret {guarded}/password", 200)
    expect_status(host, f"{guarded}/sso", 401)


def assert_rows(server: Shell) -> None:
    expect_status(server, "localhost:8500/v1/agent/self", 403)
    tls = read(server, "/v1/operator/tls")
    assert (tls["Required"], tls["ClientsByToken"], tls["Revoked"]) == (True, True, ["stolen"])
    assert re.search(r"(?m)^protocol +auto ", server.require("mesh defaults"))
    assert read(server, "/v1/connect/intentions/check?source=other&destination=api") == {"Allowed": False}
    assert read(server, "/v1/acl/auth-method/sso")["Config"]["OIDCDiscoveryURL"] == ISSUER
    assert [one["Addresses"] for one in read(server, "/v1/acl/tokens") if one.get("Addresses")] == [["10.78.0.9"]]
    leaf = read(server, "/v1/agent/connect/ca/leaf/api")["CertPEM"]
    assert "CN = Company" in server.require(f"openssl storeutl -noout -text -certs <(echo '{leaf}')").replace(
        "CN=", "CN = "
    )
    stored = server.require("mesh get -o yaml")
    for text in ("tsigKeyName: mesh", "keyID: shop", "maxConnections: 77", "kind: WorkloadGroup", "name: issuer"):
        assert text in stored


def assert_owners(server: Shell, host: Shell, release: str) -> None:
    owners = {one["Name"]: one["Nodes"] for one in read(server, "/v1/acl/owners")}
    of_host = {name: ["host1"] for name in ("web", "cart", "report", "edge", "https://shop.example", "batch*")}
    later = {} if release in BEFORE_0_6 else {"till": [], "blog-web": ["host1"], "blog-db": ["host1"]}
    if release not in BEFORE_0_7:
        later |= {name: ["host1"] for name in ("stock", "mail", "audit", "pay")}
    if release not in BEFORE_0_8:
        names = *REGISTRATIONS, "billing", "search", "cache", "wiki-web", f"https://{SITE}", f"https://{WITHDRAWN_SITE}"
        later |= {name: ["host1"] for name in names}
    assert owners == {"lost": [], **of_host, **later}
    for name, status in (("web", 200), ("api", 403), ("lost", 403)):
        expect_status(host, f"{AS_HOST} localhost:8500/v1/agent/connect/ca/leaf/{name}", status)


def assert_workloads(host: Shell, release: str) -> None:
    expect(host, "curl -s localhost:9192", "cart")
    found = json.loads(host.require(f"curl -s {AS_HOST} localhost:8500/v1/agent/workloads"))["Workloads"]
    kinds = {workload["Name"]: workload["Kind"] for workload in found}
    later = {} if release in BEFORE_0_6 else {"blog-web-1": "container", "blog-db-1": "container"}
    if release not in BEFORE_0_7:
        later |= {"stock-v1": "container", "stock-v2": "container"}
    if release not in BEFORE_0_8:
        later |= {f"{name}.service": "unit" for name in (*LINKED_UNITS, "billing")} | {"cache-1": "container"}
    assert kinds == {"shop-cart-1": "container", "report.service": "unit", **later}


def assert_user(host: Shell, context: str, *allowed: str) -> None:
    """Check a stored login. `mesh run` cannot do that, because OpenSSL checks certificates by the real clock."""
    token = json.loads(host.require(f"{context} mesh acl token read -self -format json"))["SecretID"]
    for name in ("api", "cart", "web"):
        status = 200 if name in allowed else 403
        expect_status(host, f"-H 'X-Consul-Token: {token}' localhost:8500/v1/forward/service/{name}", status)


def assert_learning(server: Shell, host: Shell) -> None:
    """Check the recorded pairs. Only `blog-db` calls in these tests, so those of `blog-web` cannot be new."""
    expect(server, "mesh intention suggest cart", "blog-web cart learned ...")
    expect(server, "mesh intention suggest -project blog", "blog-web blog-db covered ...")
    expect(host, call_from("blog-db", "cart"), "cart")  # learning is still on


def assert_neighbours(host: Shell) -> None:
    expect(host, call_from("blog-db", "blog-web"), "blog-web")
    expect(host, call_from("blog-db", "api"), "HTTP/1.1 403 Forbidden")


def assert_revocation(server: Shell, host: Shell) -> None:
    assert read(server, "/v1/connect/intentions/check?source=till&destination=api") == {"Allowed": True}
    expect(host, call_api_as("web", server), "api")
    status, output = host.run(call_api_as("till", server))
    assert status != 0, output
    expect(server, "cat /var/lib/mesh/worker.log", ".../svc/till was revoked")


def assert_only_the_unused_invitation_logs_in(host: Shell) -> None:
    context = "MESH_CONTEXT=~/bob.json"
    host.require(f"{context} mesh context set -http-addr 127.0.0.1:8500")
    for name, result in (("ann", "was used"), ("bob", "Logged in as user:invited/bob"), ("bob", "was used")):
        assert result in host.run(f"{context} mesh login -invitation $(cat {SAVED}/{name}.invitation)")[1]
    assert_user(host, context, "api")


def intention_sources(server: Shell) -> dict[tuple[str, str], list[str] | None]:
    """Return who set each intention, or None if only an operator did."""
    rules = read(server, "/v1/connect/intentions")
    return {(rule["SourceName"], rule["DestinationName"]): rule.get("SetBy") for rule in rules}


def assert_intention_sources(server: Shell, host: Shell) -> None:
    sources = intention_sources(server)
    assert sources["report", "cart"] is None
    assert sources["report", "stock"] == [f"the folder {FOLDER_ID.split()[0]}"]
    assert sources["report", "blog-web"] == ["mesh.allow on host1"]
    expect(host, "curl -s localhost:9197", "blog-web")
    assert "lists web, but its intention was deleted" in set_label_callers(host, "report", "web")


def set_label_callers(host: Shell, *callers: str, **fields: list[str]) -> str:
    body = json.dumps({"DestinationName": "blog-web", "Names": callers, **fields})
    return host.require(
        f"curl -s --fail-with-body -X PUT {AS_HOST} -d '{body}' localhost:8500/v1/connect/label-callers"
    )


def assert_each_source_deletes_only_its_intentions(server: Shell, host: Shell) -> None:
    """Check the intentions after the folder was pruned, and then remove the label."""
    pairs = {("report", service) for service in ("cart", "stock", "blog-web")}
    assert pairs & intention_sources(server).keys() == {("report", "cart"), ("report", "blog-web")}
    set_label_callers(host)
    assert pairs & intention_sources(server).keys() == {("report", "cart")}


def assert_project_record(host: Shell) -> None:
    record = msgspec.json.decode(host.require(f"cat {PROJECTS}/blog.json"), type=AddedProject)
    assert record.callers() == {"blog-web": ("report", "web")}
    assert record.aliases("db") == {"basket": "basket-api"}
    assert (record.folder, record.claimed, record.pending()) == (PROJECT, ("blog-db", "blog-web"), [])
    assert f"{PROJECT}/compose.override.yaml" in host.require("mesh compose remove -p blog -dry-run")
    status, output = host.run(enrollment("blog-web", Project="other"))
    assert status != 0
    assert "project blog" in output


def assert_a_sent_problem_is_cleared_and_not_repeated(server: Shell, host: Shell) -> None:
    server.require("mesh check -notify && mesh check -notify")  # the second run would send a new problem
    host.require(f"python3 examples/traffic/app.py pay {PAY_PORT} >pay.log 2>&1 &")
    expect(host, "mesh status", f"pay...{PAY_PORT}...passing...")
    expect(server, f"mesh check -notify && cat {MESSAGES}", "cleared: ...pay...")
    assert server.require(f"grep -c '^failure: .*pay' {MESSAGES}") == "1\n"


def assert_the_project_can_be_removed(host: Shell) -> None:
    assert host.require(f"cat {PROJECT}/compose.override.yaml").count("runtime: mesh") == 2
    host.require(f"env -C {PROJECT} mesh compose remove")
    assert host.require(f"cat {PROJECT}/compose.override.yaml") == OWN_OVERRIDE
    record = json.loads(host.require(f"cat {REMOVED_PROJECTS}/blog.json"))
    assert (record["services"], record["outside"]) == (["blog-db", "blog-web"], ["monitor"])


def assert_the_runtime_leaves_a_projects_own_file(host: Shell) -> None:
    assert "runtime: mesh" in host.require(f"cat {EDITED_PROJECT}/compose.yaml")
    host.require(f"env -C {EDITED_PROJECT} mesh compose remove")
    assert host.require(f"cat {EDITED_PROJECT}/compose.yaml") == EDITED_FILE


def assert_a_labels_withdrawals_last(host: Shell) -> None:
    withdrawn = [f"https://{WITHDRAWN_SITE}", "web"]
    state = json.loads(set_label_callers(host, "report", "web", Sites=[f"https://{SITE}", withdrawn[0]]))
    assert (state["Published"], sorted(state["Withdrawn"])) == ([f"https://{SITE}"], withdrawn)
    assert host.require("cat /var/lib/mesh-workloads/withdrawn/blog-web").split() == withdrawn
    expect(host, f"curl -sk --connect-to ::127.0.0.1:8443 https://{SITE}", "blog-web")


def listed_instances(server: Shell, service: str) -> dict[str, dict]:
    return {row["Service"]["ID"]: row["Service"] for row in read(server, f"/v1/health/service/{service}")}


def assert_calls_follow_the_registered_tags(host: Shell) -> None:
    for name in REGISTRATIONS:
        expect(host, call_from_billing(name), name)
    for name in ("taxes", "rates"):  # only the instance's record has the tags of `rates`
        expect_status(host, f"-H 'version: v1' {call_from_billing(name).split()[-1]}", 503)


def assert_a_unit_and_its_registration_are_one_instance(server: Shell, host: Shell) -> None:
    assert_calls_follow_the_registered_tags(host)
    (ledger,) = listed_instances(server, "ledger").values()
    assert {field: ledger[field] for field in REGISTRATIONS["ledger"]} == REGISTRATIONS["ledger"]
    taxes = listed_instances(server, "taxes")
    assert taxes.keys() == {"taxes-07c2", "taxes-9d41"}  # the first is that of a killed run
    assert taxes["taxes-9d41"]["Weights"]["Passing"] == 3
    assert listed_instances(server, "rates") == {}
    (sidecar,) = read(server, "/v1/catalog/connect/ledger")
    assert (sidecar["ServiceMeta"]["version"], sidecar["ServiceMeta"]["team"]) == ("v1", "finance")
    captured = f"curl -s {AS_HOST} localhost:8500/v1/agent/workloads | jq -r '{_CAPTURED_BY_BILLING}'"
    ports = sorted(fields["Port"] for fields in REGISTRATIONS.values())
    expect(host, captured, *(f"{host.address}:{port}" for port in ports))


def assert_providers(server: Shell, host: Shell) -> None:
    """Check the mesh-wide settings and both Telemetry resources. Each proxy writes its lines in order."""
    mark, ledger, taxes = uuid.uuid4().hex, call_from_billing("ledger"), call_from_billing("taxes")
    host.require(f"{ledger}/{mark} && {ledger}/echo/{mark}/probe -H 'x-probe: 1'")
    host.require(f"{ledger}/echo/{mark} -H 'traceparent: 00-{mark}-1111222233334444-01'")
    expect(host, f"cat {PATH_LOG}", f"billing /echo/{mark} 200")
    assert host.require(f"grep -c {mark} {PATH_LOG}") == "1\n"
    expect(host, "cat spans.log", f"{mark} GET...")

    host.require(f"{taxes}/status/404?{mark} && {taxes}/status/500?{mark}")
    expect(host, f"cat {JSON_LOG}", f'{{"path":"/status/500?{mark}","status":500}}')
    assert f"404?{mark}" not in host.require(f"cat {JSON_LOG}")
    host.require(f"{taxes}/flaky -f && {taxes}/flaky -f")  # the default policy retries a 503

    metrics = f"curl -s {AS_HOST} 'localhost:8500/v1/agent/metrics?format=prometheus'"
    expect(host, f"{metrics} | grep '^istio_requests_total.*ledger'", '...region="eu"...')
    stored = server.require("mesh get -o yaml")
    for text in ("envoyOtelAls", "TLSV1_3", "value: finance"):
        assert text in stored


def assert_open_notifications_are_neither_repeated_nor_cleared(server: Shell) -> None:
    sent = server.require(f"cat {MESSAGES}")
    server.require("mesh check -notify && mesh check -notify")  # the second run would send a change
    new = server.require(f"cat {MESSAGES}").removeprefix(sent)
    assert not re.search(r"\b(cache|pay|rates|quotes)\b", new), new


def assert_a_crash_lasts_until_the_next_start(server: Shell, host: Shell) -> None:
    expect(server, "mesh check || true", "failure: ...cache-1 has exited with status 137...")
    host.require(enrollment(CRASHED, Run="2"))
    host.require(f"curl -s --fail-with-body -X DELETE {AS_HOST} localhost:8500/v1/agent/workload/{CRASH_REPORT}")
    expect(server, f"mesh check -notify && cat {MESSAGES}", "cleared: ...cache...")


def assert_only_the_recovery_key_opens(server: Shell, backup: Path) -> None:
    assert server.require("mesh snapshot key") == server.require(f"cat {SAVED}/recovery.key")
    verify = f"mesh snapshot verify {backup} -recovery-key"
    assert "Clients: host1" in server.require(f"{verify} @{SAVED}/recovery.key")
    assert WRONG_KEY in server.run(f"{verify} {KEY_PREFIX}{'0' * 64}")[1]


def assert_a_stored_token_registers_only_its_own_service(host: Shell) -> None:
    for name in REGISTRATIONS:
        host.require(registration(name))
    status, output = host.run(registration("ledger", token_of="taxes"))
    assert status != 0
    assert "this token has not registered ledger on this host before" in output


def assert_intact(server: Shell, host: Shell, release: str) -> None:
    assert_traffic(host)
    assert_rows(server)
    if release != WITHOUT_OWNERS:
        assert_owners(server, host, release)
        assert_workloads(host, release)
        assert_user(host, AS_USER, "api", "cart")
    if release not in BEFORE_0_6:
        assert_user(host, AS_INVITED, "api")
        assert_learning(server, host)
        assert_neighbours(host)
        assert_revocation(server, host)
    if release not in BEFORE_0_7:
        expect_versions(host, "stock")
        assert_intention_sources(server, host)
    if release not in BEFORE_0_8:
        assert_a_unit_and_its_registration_are_one_instance(server, host)
        assert_providers(server, host)


def test_the_configuration_files_are_valid(started):
    for shell in started:
        assert shell.require("mesh validate /etc/mesh.d") == "Configuration is valid!\n"


def prune(server):
    """Apply the emptied folder. Pruning ends no mesh-wide restriction, so any such settings are deleted by name."""
    server.run("mesh delete MeshConfig mesh")
    return server.require("mesh apply -prune -f site")


def test_the_data_directories_and_the_backup_have_every_row_and_serve_the_same_traffic(started, backup):
    server, host = started
    assert_intact(server, host, backup.parent.name)
    expect(host, "mesh status", "web...8000...passing...api:9191")
    if backup.parent.name not in BEFORE_0_8:
        assert_open_notifications_are_neither_repeated_nor_cleared(server)
        assert_a_crash_lasts_until_the_next_start(server, host)
        for unit in LINKED_UNITS:  # as root's process does for each new agent
            host.require(enrollment(unit))
        assert_a_unit_and_its_registration_are_one_instance(server, host)
        assert_a_labels_withdrawals_last(host)
    if backup.parent.name not in BEFORE_0_7:
        assert_project_record(host)
        assert_a_sent_problem_is_cleared_and_not_repeated(server, host)
    backups = [backup]
    if backup.parent.name not in BEFORE_0_6:
        backups.append(backup.with_suffix(".encrypted"))
        assert_only_the_recovery_key_opens(server, backups[-1])
        assert_only_the_unused_invitation_logs_in(host)  # before a restore, which deletes invitations
        assert_the_project_can_be_removed(host)

    server.save(File(server.name, "site/.mesh-folder", FOLDER_ID))
    server.save(File(server.name, "site/other.yaml", "{kind: Namespace, apiVersion: v1, metadata: {name: other}}"))
    for restored in backups:
        assert "Ingress default/old" in prune(server)  # the folder still owns it
        expect_status(host, "-H 'Host: ingress.example' localhost:8080/old/cart", 404)
        server.require(f"mesh snapshot restore -revert-access {restored}")
        assert_intact(server, host, backup.parent.name)
    if backup.parent.name not in BEFORE_0_8:
        assert_the_runtime_leaves_a_projects_own_file(host)
    if backup.parent.name not in BEFORE_0_7:  # last, because no restore brings back a removed label's caller
        prune(server)
        assert_each_source_deletes_only_its_intentions(server, host)


@pytest.mark.parametrize("release", [release_param(release) for release in RECORDED if release not in BEFORE_0_7])
def test_a_host_runs_its_services_from_its_records_and_stored_inputs_without_a_server(release, tmp_path):
    with recorded_hosts(release, tmp_path, running=("host1",)) as (_, host):
        expect_versions(host, "stock")
        expect(host, "curl -s -H 'Host: ingress.example' localhost:8080/old/cart", "web GET /echo/cart")
        expect(host, call_from("blog-db", "blog-web"), "blog-web")

        if release not in BEFORE_0_8:
            assert_calls_follow_the_registered_tags(host)
            assert_a_stored_token_registers_only_its_own_service(host)
            host.require(enrollment(IN_MAINTENANCE, Run="2"))
            host.require(enrollment(CRASHED, Run="2"))
            expect(host, "mesh maint", f"...{IN_MAINTENANCE}", "...reindexing")

        for workload in STOPPED:  # in this order, 0.7.0 gave v1 the port of v2
            host.require(enrollment(workload, Run="2"))
        ports, recorded = sidecar_ports(host), json.loads(host.require(f"cat {SIDECAR_PORTS}"))
        if release in BEFORE_0_8:
            # v1 left the catalog while v2 ran. So no caller knows its port, and no record shows which version had it.
            assert ports.pop("mail-v1") not in recorded.values()
            del recorded["mail-v1"]
        assert ports == recorded
        expect_versions(host, "mail")
        expect(host, "curl -s localhost:9198", "cart")
        expect_status(host, "localhost:9199", 403)  # no intention lets `audit` call `mail`
