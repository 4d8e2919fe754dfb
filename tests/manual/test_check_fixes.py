"""The commands that `mesh check` prints are run, on a cluster from `mesh init`, and end the findings."""

import json
import re

import click
import pytest

from tests.manual.check_fixes import commands_in, printed_commands, resolve
from tests.manual.hosts import Shell
from tests.manual.pages import File
from tests.manual.setups import federated, installed
from tests.manual.steps import make_certificate, run_application, see
from tests.support.agents.processes import wait_until
from tests.support.host.namespaces import needs_namespaces
from tests.support.host.needs import needs

# These only show something. They are run as the sources have them.
INSPECTIONS = {
    "acl suggest", "check", "defaults", "egress", "explain", "keygen", "keyring", "members", "monitor", "peering list",
    "proxy-config endpoints", "proxy-config envoy", "proxy-config listeners", "proxy-config targets", "tap", "traffic",
    "watch",
}  # fmt: skip
# The first is named in a finding's text, and is no fix. test_root_on_hosts.py runs the second, on the data of 0.4.0.
# The examples of docs/how-to/add-or-remove-host.md run the third.
repairs = {"apply", "acl host-tokens enable", "join"}
repairs |= {"workloads catch-up", "workloads enable"}  # tests/packages/test_own_failures.py runs these
repairs |= {"join-token approve"}  # tests/e2e/test_admission.py runs it as it is printed
repairs |= {"operator raft recover"}  # the examples of docs/how-to/backup-and-restore.md run it
repairs |= {"agent"}  # the examples of docs/how-to/run-agents.md add servers in that way
repairs |= {"workers"}  # tests/agent/host/workers/test_retention.py ends a retained worker with its replacement


def runs(*names: str):
    """Declare the commands that a test runs as fixes."""
    repairs.update(names)
    marks = (pytest.mark.examples, needs_namespaces, needs("curl", "jq", "nft", "openssl"))

    def mark(test):
        for one in marks:
            test = one(test)
        return test

    return mark


def findings(shell: Shell) -> list[str]:
    return [line for line in shell.run("mesh check")[1].splitlines() if re.match("failure|warning|unknown|hint", line)]


def fixes(shell: Shell, finding: str) -> list[str]:
    """Wait for a finding that matches the regular expression, and return the commands in its fix."""
    lines = []

    def is_found() -> bool:
        lines[:] = findings(shell)
        return any(re.search(finding, line) for line in lines)

    wait_until(is_found, why=lambda: "\n".join(lines))
    return commands_in(next(line for line in lines if re.search(finding, line)).rpartition(" -> ")[2])


def wait_until_gone(shell: Shell, finding: str) -> None:
    wait_until(lambda: not re.search(finding, "\n".join(findings(shell))), why=lambda: "\n".join(findings(shell)))


def repair(shell: Shell, finding: str, *, on: Shell | None = None, which: slice = slice(None)) -> None:
    """Run the fix of a finding as it is printed, on the same host unless `on` is given."""
    commands = fixes(shell, finding)[which]
    assert commands
    for command in commands:
        (on or shell).require(command)
    wait_until_gone(shell, finding)


def write(shell: Shell, command: str, content: dict) -> None:
    shell.save(File(shell.name, "input.json", json.dumps(content)))
    shell.require(f"mesh {command} input.json")


def test_every_printed_command_exists_with_its_flags_and_is_run_by_a_test():
    for text in printed_commands():
        name, command, words = resolve(text)
        assert name in INSPECTIONS | repairs, text
        known = {flag for one in command.params if isinstance(one, click.Option) for flag in one.opts}
        assert {word.partition("=")[0] for word in words if word.startswith("-")} <= known, text


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """One server, and one host on which `web` calls `api`. Nothing runs on `new` and `other`."""
    with installed(tmp_path_factory.mktemp("m"), ("server", "host", "new", "other")) as shells:
        server, host = shells["server"], shells["host"]
        host.require(server.require("mesh init").splitlines()[-1])
        server.require("mesh service grant web=host")
        run_application(host, "api 8001")
        host.require("mesh service add api -port 8001 -callers web && mesh service add web -calls api:9191 -yes")
        see(host, "curl -s 127.0.0.1:9191", "api")
        yield shells


@runs("snapshot key")
def test_a_healthy_single_server_and_its_host_have_no_warning_once_the_recovery_key_is_stored(cluster):
    repair(cluster["host"], "warning: cluster: recovery key", on=cluster["server"])
    for name in ("server", "host"):
        wait_until_gone(cluster[name], "(?m)^(failure|warning|unknown): (?!agent: (disk|memory)|host: clock)")


@runs()
def test_the_commands_that_show_details_run_where_they_are_printed(cluster):
    for text in printed_commands():
        if (name := resolve(text)[0]) not in INSPECTIONS:
            continue
        command = text.replace("{caller}", "web").replace("SERVICE", "web").removesuffix("-to")
        command += "-to api" * text.endswith("-to")
        # Only an operator may see all hosts' requests, the gossip keys or the ACLs.
        shell = cluster[
            "server" if name in ("acl suggest", "keyring", "tap", "peering list") or "-wan" in text else "host"
        ]
        is_endless = name in ("monitor", "tap")
        status, output = shell.run(f"timeout 5 {command}" if is_endless else command)
        if name == "egress":  # it is printed only if connections were blocked
            assert "no connections to external hosts were seen" in output
            continue
        assert (status, "Error" in output) == (124 * is_endless, False), f"{command}\n{output}"


@runs("service grant")
def test_a_revoked_service_is_granted_and_added_again(cluster):
    server, host = cluster["server"], cluster["host"]
    host.require("mesh service add till -port 8001")
    server.require("mesh service revoke -strict-wait till=host")
    server.require(f"{fixes(host, 'till.*mesh service grant')[0]} till=host")
    host.require("mesh service add -strict-wait till -port 8001")
    wait_until_gone(host, "till.*mesh service grant")
    host.require("mesh service remove till")


@runs()
def test_a_revoked_gateway_is_granted_and_publishes_again(cluster):
    server, host = cluster["server"], cluster["host"]
    expose = f"mesh expose api -host till.example -gateway front {make_certificate(host, 'till.example')}"
    host.require(f"{expose} -port 80=8180 -port 443=8543")
    status, output = server.run("mesh service revoke front=mistyped,host")
    assert (status, "Revoked front from host" in output, "Warning" in output) == (1, True, False)
    server.require("mesh service grant front=host")
    host.require(expose)
    see(host, "curl -sk --connect-to ::127.0.0.1:8543 https://till.example", "api")
    host.require("mesh expose api -host till.example -remove && mesh gateway front -stop")
    server.require("mesh get gateway front -format yaml | mesh delete -f -")


@runs("reload", "maint", "connect envoy")
def test_root_repairs_its_own_host(cluster):
    host = cluster["host"]
    host.run("echo { >/etc/mesh.d/broken.json; mesh reload; rm /etc/mesh.d/broken.json")
    repair(host, "the latest reload failed")
    for flags in ("", "-service=api"):
        host.require(f"mesh maint -enable {flags}")
        repair(host, "services: api: .*mesh maint")
    host.require("echo 'ports { grpc = 8502 }' >/etc/mesh.d/xds.hcl && systemctl restart mesh")
    see(host, "mesh connect envoy -proxy-id api-sidecar-proxy -bootstrap")
    host.require(f"{fixes(host, 'api-sidecar-proxy: .*add -release')[0]} -release")
    wait_until_gone(host, "services: api")


@runs("connections", "intention create", "gateway")
def test_problems_of_services_are_repaired(cluster):
    server, host = cluster["server"], cluster["host"]
    defaults = {"Kind": "service-defaults", "Name": "api"}
    write(server, "config write", defaults | {"Protocol": "tcp"})
    see(host, "mesh proxy-config listeners -service web | grep outbound", "...tcp...")
    host.require("(exec 3<>/dev/tcp/127.0.0.1/9191; timeout 100 cat <&3) >/dev/null 2>&1 & sleep 1")
    write(server, "config write", defaults | {"Protocol": "http"})
    repair(server, "open connection")

    server.require("mesh intention delete web api")
    rule = {"from": [{"source": {"principals": ["cluster.local/ns/default/sa/web"]}}]}
    policy = {"apiVersion": "security.istio.io/v1", "kind": "AuthorizationPolicy", "metadata": {"name": "api"}}
    write(server, "apply -f", policy | {"spec": {"selector": {"matchLabels": {"app": "api"}}, "rules": [rule]}})
    repair(server, "no intention lets web call api")
    server.require("mesh delete -f input.json")

    external = {"Node": "legacy", "Address": host.address, "Service": {"Service": "old", "Port": 1}}
    curl = "curl -sfX PUT --oauth2-bearer $(cat /etc/mesh.d/operator/token)"
    server.require(f"{curl} 127.0.0.1:8500/v1/catalog/register -d '{json.dumps(external)}'")
    write(server, "config write", {"Kind": "terminating-gateway", "Name": "egress", "Services": [{"Name": "old"}]})
    server.require("mesh service add job -calls old:9192 -yes")
    server.require("while sleep 0.2; do curl -s -m 1 127.0.0.1:9192; done >/dev/null & calls=$!")
    repair(server, "its terminating gateway egress has no healthy instance")
    server.require("kill $calls; mesh service remove job")


@runs("redirect-traffic")
def test_a_transparent_proxy_gets_its_redirection(cluster):
    server = cluster["server"]
    sidecar = {"sidecar_service": {"proxy": {"mode": "transparent"}}}
    write(server, "services register", {"service": {"name": "shop", "port": 9040, "connect": sidecar}})
    (command,) = fixes(server, "no traffic is redirected")
    server.require(f"{command} -only-uid=nobody")
    wait_until_gone(server, "no traffic is redirected")
    server.require("mesh services deregister -id shop")
    repair(server, "nothing listens")


@runs("acl mode", "secure", "acl auth-method update")
def test_a_weakened_cluster_is_hardened_again(cluster):
    server = cluster["server"]
    server.require("mesh acl mode warn")
    repair(server, "NOT enforced")
    server.require("mesh acl mode -default-policy=allow")
    repair(server, "the default policy is allow")
    server.require("mesh tls prefer")
    repair(server, "agent TLS: not required")

    # Only an earlier release can have stored an invalid method.
    server.require("openssl genpkey -algorithm ec -pkeyopt ec_paramgen_curve:P-256 | openssl pkey -pubout >key.pem")
    server.require("jq -n --rawfile key key.pem '{JWTValidationPubKeys: [$key], BoundAudiences: [\"mesh\"]}' >FILE")
    server.require("mesh acl auth-method create -name api -type jwt -config @FILE")
    server.require(next(one for one in printed_commands() if "auth-method update" in one))


@runs("peering delete", "peering establish", "peering read", "services export")
def test_peerings_are_completed_or_removed(cluster):
    server, other = cluster["server"], cluster["other"]
    server.require("mesh peering generate-token -name unused")
    repair(server, "peer unused", which=slice(1, None))

    other.require("mesh init -datacenter west")
    token = server.require("mesh peering generate-token -name west").split()[0]
    other.require(f"{fixes(server, 'peer west')[0]} -name east -peering-token {token}")
    wait_until_gone(server, "peer west")
    sources = [{"Name": "shop", "Peer": "west", "Action": "allow"}, {"Name": "web", "Action": "allow"}]
    write(server, "config write", {"Kind": "service-intentions", "Name": "api", "Sources": sources})
    repair(server, "api is not exported")
    server.require(next(one for one in printed_commands() if "peering read" in one).replace("api", "west"))
    other.require("mesh peering delete -name east")
    repair(server, "the peer has deleted")


@runs("join-token create", "force-leave", "tls renew-secrets")
def test_a_server_is_added_and_a_revoked_host_is_removed(cluster):
    server, new = cluster["server"], cluster["new"]
    (command,) = fixes(server, "a single server")
    new.require(next(line for line in server.require(command).splitlines() if "mesh join " in line))
    assert fixes(server, "loses quorum") == [command]

    server.require("mesh tls revoke host")
    commands = fixes(server, "revoked nodes: host")
    cluster["host"].require("pkill -9 -f 'agent -config-dir'")
    for command in commands:
        server.require(command)
    wait_until_gone(server, "revoked nodes|members: ")


@runs("connect ca csr", "connect ca import", "connect ca retire", "join-token revoke")
def test_an_intermediate_ca_is_replaced_before_it_expires_and_after_a_compromise(tmp_path_factory):
    with installed(tmp_path_factory.mktemp("m"), ("server", "host")) as shells:
        server, host = shells.values()
        as_server, as_client = (line for line in server.require("mesh init").splitlines() if "mesh join " in line)
        idle = as_server.split(".")[3]  # the finding takes a day
        server.require(next(one for one in printed_commands() if "join-token revoke" in one).replace("api", idle))
        host.require(as_client)
        server.require(
            "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -days 3650 "
            "-subj /CN=Root -addext keyUsage=critical,keyCertSign,cRLSign -keyout root.key -out root.pem"
        )

        def install(request: str, store: str, days: int) -> None:
            sign = f"openssl x509 -req -copy_extensions copy -days {days} -CA root.pem -CAkey root.key -out mesh.pem"
            server.require(f"{request} | {sign} && {store} mesh.pem root.pem")

        install("mesh connect ca csr", "mesh connect ca import", 20)
        install(*fixes(server, "intermediate CA certificate expires"), 365)
        wait_until_gone(server, "intermediate CA")

        host.require("systemctl stop mesh")
        server.require("mesh tls revoke -compromised host; mesh force-leave host")
        request, _, retire = fixes(server, "certificates from the active CA")
        install(request, "mesh connect ca import", 365)
        assert fixes(server, "certificates from a trusted old CA") == [retire]
        see(server, retire)
        wait_until_gone(server, "with service certificates")


@runs(*(f"replication {name}" for name in ("disable", "enable", "resume", "status")), "operator datacenter remove")
def test_replication_is_managed_and_a_lost_datacenter_is_removed(tmp_path_factory):
    with federated(tmp_path_factory.mktemp("m")) as shells:
        east, west = shells.values()
        for name in ("resume", "status", "disable", "enable"):
            west.require(next(one for one in printed_commands() if f"replication {name}" in one))
        wait_until_gone(west, "replication")
        west.require("systemctl stop mesh")
        see(east, "mesh members -wan | grep west", "...failed...")
        repair(east, "datacenter dc2")
