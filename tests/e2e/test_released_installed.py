"""The hosts that a release's `mesh init` and `mesh join` set up start from their own files, and lose nothing."""

import json
import sys
import tarfile
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.dated_agent import dated_program
from tests.manual.hosts import Shell
from tests.manual.pages import File
from tests.support.host.namespaces import needs_namespaces
from tests.tools.record_installed import AS_HOST, AS_USER, FOLDER_ID, HOSTS, ISSUER, expect, hosts_with, start_container
from tests.tools.record_release import RELEASED

pytestmark = needs_namespaces

AGE_S = 3600  # the client's stored token lasts a day
WITHOUT_OWNERS = "2151a103"  # it also has no host tokens, containers, units or users


@pytest.fixture(scope="module", params=sorted(RELEASED.glob("*/installed.snap")), ids=lambda path: path.parent.name)
def backup(request) -> Path:
    return request.param


@pytest.fixture(scope="module")
def started(backup, tmp_path_factory) -> Iterator[tuple[Shell, Shell]]:
    with tarfile.open(backup.with_name("server1.tar.xz")) as archive:
        ahead_s = max(member.mtime for member in archive) + AGE_S - time.time()
    with hosts_with(tmp_path_factory.mktemp("installed"), [sys.executable, "-c", dated_program(ahead_s)]) as shells:
        if backup.parent.name != WITHOUT_OWNERS:
            start_container(shells["host1"])
        for name in HOSTS:
            shells[name].require(f"tar -C / -xf {backup.with_name(f'{name}.tar.xz')} && systemctl start mesh")
        yield tuple(shells.values())
        for shell in shells.values():
            assert "Traceback" not in shell.require("journalctl -u mesh")


def read(shell: Shell, path: str) -> object:
    header = '"X-Consul-Token: $(cat /etc/mesh.d/operator/token)"'
    return json.loads(shell.require(f"curl -s --fail-with-body -H {header} 'localhost:8500{path}'"))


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
    assert read(server, "/v1/config/proxy-defaults/global")["Config"]["protocol"] == "auto"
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


def assert_owners(server: Shell, host: Shell) -> None:
    owners = {one["Name"]: one["Nodes"] for one in read(server, "/v1/acl/owners")}
    of_host = {name: ["host1"] for name in ("web", "cart", "report", "edge", "https://shop.example", "batch*")}
    assert owners == {"lost": [], **of_host}
    for name, status in (("web", 200), ("api", 403), ("lost", 403)):
        expect_status(host, f"{AS_HOST} localhost:8500/v1/agent/connect/ca/leaf/{name}", status)


def assert_workloads(host: Shell) -> None:
    expect(host, "curl -s localhost:9192", "cart")
    found = json.loads(host.require(f"curl -s {AS_HOST} localhost:8500/v1/agent/workloads"))["Workloads"]
    assert {one["Name"]: one["Kind"] for one in found} == {"shop-cart-1": "container", "report.service": "unit"}


def assert_user(host: Shell) -> None:
    """Check the stored login. `mesh run` cannot do that, because OpenSSL checks certificates by the real clock."""
    token = json.loads(host.require(f"{AS_USER} mesh acl token read -self -format json"))["SecretID"]
    for name, status in (("api", 200), ("cart", 200), ("web", 403)):
        expect_status(host, f"-H 'X-Consul-Token: {token}' localhost:8500/v1/forward/service/{name}", status)


def assert_intact(server: Shell, host: Shell, release: str) -> None:
    assert_traffic(host)
    assert_rows(server)
    if release != WITHOUT_OWNERS:
        assert_owners(server, host)
        assert_workloads(host)
        assert_user(host)


def test_the_configuration_files_are_valid(started):
    for shell in started:
        assert shell.require("mesh validate /etc/mesh.d") == "Configuration is valid!\n"


def test_the_data_directories_and_the_backup_have_every_row_and_serve_the_same_traffic(started, backup):
    server, host = started
    assert_intact(server, host, backup.parent.name)
    expect(host, "mesh status", "web...8000...passing...api:9191")

    server.save(File(server.name, "site/.mesh-folder", FOLDER_ID))
    server.save(File(server.name, "site/other.yaml", "{kind: Namespace, apiVersion: v1, metadata: {name: other}}"))
    assert "Ingress default/old" in server.require("mesh apply -prune -f site")  # the folder still owns it
    expect_status(host, "-H 'Host: ingress.example' localhost:8080/old/cart", 404)
    server.require(f"mesh snapshot restore {backup}")
    assert_intact(server, host, backup.parent.name)
