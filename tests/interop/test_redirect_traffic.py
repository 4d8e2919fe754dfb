"""`mesh redirect-traffic` as operators use it, on hosts that are network namespaces."""

import itertools
import json
import pwd
import select
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest
import trio
from click.testing import CliRunner, Result

from agent.cli.diagnosis.host_findings import check_redirections
from agent.cli.local import kept_redirections, nftables, stored_redirections
from agent.cli.main import cli
from agent.common.http.api_client import open_agent_client
from agent.dataplane.io.sockets import original_destination
from agent.host.services.sidecar_ports import SidecarPorts
from agent.migrations.root.redirections import record_installed
from agent.root import redirection_records
from agent.root.redirected_upstreams import UpstreamFollowers
from agent.root.redirections import keep_redirections
from agent.system.net import nft as nft_program
from mesh.capture.redirection import Redirection, nftables_script, proxy_id_of, upstream_commands
from tests.support.agents.clusters import until
from tests.support.host.namespaces import Host, hosts, needs_namespaces

pytestmark = [pytest.mark.extended, needs_namespaces]

_PORTS = ("-proxy-outbound-port=15001", "-proxy-inbound-port=21000", "-service-port=8080")


@pytest.fixture(scope="module")
def host() -> Iterator[Host]:
    with hosts(1) as (made,):
        yield made


@pytest.fixture(autouse=True)
def _nothing_redirected(host: Host) -> Iterator[None]:
    yield
    run(host, "-remove")


def run(host: Host, *flags: str, status: int = 0) -> Result:
    with host.entered():
        result = CliRunner().invoke(cli, ["redirect-traffic", *flags])
    assert result.exit_code == status, result.output
    return result


def show(host: Host) -> list[dict[str, object]]:
    shown = json.loads(run(host, "-show", "-format=json").stdout)
    assert isinstance(shown, list)
    return shown


def test_a_redirection_is_shown_with_its_exceptions_until_it_is_removed(host: Host) -> None:
    exceptions = ["-exclude-uid=root", "-exclude-outbound-port=5432", "-exclude-outbound-cidr=10.1.2.3/8"]
    run(host, "-service=web", "-proxy-uid=nobody", *_PORTS, *exceptions)
    heading, outbound, inbound = run(host, "-show").stdout.splitlines()
    assert heading.split() == ["Proxy", "Direction", "Source", "To", "port", "Except", "to"]
    assert " everybody but nobody, root, IPv6 too " in outbound
    assert outbound.split()[-3:] == ["15001", "10.0.0.0/8,", ":5432"]
    assert inbound.split() == ["web-sidecar-proxy", "inbound", "callers", "of", "port", "8080", "21000"]
    assert "Removed: web-sidecar-proxy." in run(host, "-remove", "-service=web").stdout
    assert show(host) == []
    assert run(host, "-remove", "-service=web").stdout == "Nothing is redirected to web-sidecar-proxy.\n"


def test_ipv6_is_redirected_unless_that_is_turned_off(host: Host) -> None:
    networks = ["-exclude-outbound-cidr=fd00::/8", "-exclude-outbound-cidr=10.0.0.0/8"]
    run(host, "-service=web", "-proxy-uid=nobody", *_PORTS, *networks)
    assert (show(host)[0]["IPv6"], show(host)[0]["ExcludedNetworks"]) == (True, ["10.0.0.0/8", "fd00::/8"])
    assert "everybody but nobody, IPv6 too" in run(host, "-show").stdout
    for flags in (["-ipv6=false"], []):
        run(host, "-service=web", "-proxy-uid=nobody", *_PORTS, *flags)
        assert (show(host)[0]["IPv6"], show(host)[0]["ExcludedNetworks"]) == (False, ["10.0.0.0/8"])


@pytest.mark.parametrize("is_stored", [False, True])
def test_a_repeated_command_keeps_every_omitted_flag(host: Host, is_stored: bool, request) -> None:
    if is_stored:
        request.getfixturevalue("stored")
    required = "-service=web", "-proxy-uid=998", *_PORTS
    flags = ["-only-uid=1000", "-exclude-uid=5", "-exclude-outbound-port=25", "-exclude-outbound-cidr=10.0.0.0/8"]
    flags += ["-exclude-inbound-port=81", "-virtual-ip-cidr=198.18.0.0/16", "-ipv6", "-open-other-ports"]
    run(host, *required)
    default = nft(host, "list ruleset")
    run(host, *required, *flags)
    before = nft(host, "list ruleset")
    for flag in flags:
        run(host, *required, flag)
        assert nft(host, "list ruleset") == before, flag
    dropped = run(host, *required, "-reset").stderr
    assert all(flag.partition("=")[0] in dropped for flag in flags)
    assert nft(host, "list ruleset") == default


@pytest.mark.parametrize("flags", [["-only-uid=1000"], [], ["-proxy-outbound-port=0"]])
def test_only_the_applications_other_ports_are_closed_to_other_hosts(flags: list[str]) -> None:
    with hosts(2) as (host, caller), ExitStack() as stack:
        for port, user in {8080: 1000, 8081: 1000, 8082: 1000, 22: 1000, 8083: 1001, 8084: 0}.items():
            stack.enter_context(host.listen("::", port, user_id=user))
        earlier = stack.enter_context(caller.connect(host.address, 8081))
        noted = run(host, "-service=web", "-proxy-uid=998", *_PORTS, "-exclude-inbound-port=8082", *flags).stderr
        assert f"port 8081: {caller.address}" in noted
        stack.enter_context(host.listen("::", 8085, user_id=1000))
        for address, port in itertools.product((host.address, host.address_v6), (8081, 8085)):
            with pytest.raises(ConnectionRefusedError):
                caller.connect(address, port)
        for port in (22, 8082, 8083, 8084):
            caller.connect(host.address, port).close()
        host.connect("127.0.0.1", 8081, user_id=1000).close()
        assert earlier.send(b"x") == 1
        run(host, "-service=web", "-proxy-uid=998", *_PORTS, *flags, "-open-other-ports")
        caller.connect(host.address, 8081).close()


FIREWALL = """table inet firewall {
chain input { type filter hook input priority 0; policy drop; ct state established,related accept; iif lo accept
  icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept; }
}
"""


@pytest.mark.parametrize("flags", [["-only-uid=1000"], []])
def test_an_ipv6_connection_reaches_the_sidecar_or_fails_as_without_mesh(flags: list[str]) -> None:
    with hosts(2) as (host, other), host.listen("::1", 15001, user_id=998) as sidecar:
        nft(host, "-f", "-", script=FIREWALL)
        nft(other, "add table inet f { chain input { type filter hook input priority 0; tcp dport 82 reject; }; }")
        run(host, "-service=web", "-proxy-uid=998", *_PORTS, *flags)
        with other.listen("::", 80) as destination, other.listen("0.0.0.0", 81):
            for _ in range(2):
                with host.connect(other.address_v6, 80, user_id=1000) as client, sidecar.accept()[0] as accepted:
                    client.send(b"x")
                    assert (accepted.recv(1), original_destination(accepted)) == (b"x", (other.address_v6, 80))
            assert select.select([destination], [], [], 0)[0] == []
            for port in (81, 82):  # so the application falls back to IPv4
                with pytest.raises(ConnectionRefusedError):
                    host.connect(other.address_v6, port, user_id=1000)
            host.connect(other.address_v6, 80, user_id=998).close()
            destination.accept()[0].close()
        run(host, "-service=web", "-proxy-uid=998", *_PORTS, "-ipv6")
        host.connect(other.address_v6, 81, user_id=1000).close()


def test_a_second_run_replaces_the_rules(host: Host) -> None:
    for port in (5432, 5433):
        run(host, "-service=web", "-proxy-uid=nobody", *_PORTS, f"-exclude-outbound-port={port}")
    (only,) = show(host)
    assert 5433 in only["ExcludedPorts"]
    assert 5432 not in only["ExcludedPorts"]


def test_a_dry_run_prints_what_nft_takes_and_changes_nothing(host: Host) -> None:
    script = run(host, "-service=web", "-proxy-uid=nobody", *_PORTS, "-dry-run").stdout
    with host.entered():
        subprocess.run(["nft", "-c", "-f", "-"], input=script, text=True, check=True)
    assert show(host) == []


def test_the_user_is_that_of_the_listener_and_without_one_nothing_is_redirected(host: Host) -> None:
    refused = run(host, "-service=web", *_PORTS, status=1)
    assert "nothing listens on port 15001 for web-sidecar-proxy" in refused.output
    assert show(host) == []
    with host.listen("127.0.0.1", 15001, user_id=998), host.listen("0.0.0.0", 21000, user_id=998):
        run(host, "-service=web", *_PORTS)
    assert show(host)[0]["ExcludedUsers"] == [998]


@pytest.mark.parametrize("named", [[], ["-proxy-uid=100002"]])
def test_another_program_on_the_sidecars_port_gets_no_traffic(host: Host, named: list[str]) -> None:
    with host.listen("127.0.0.1", 15001, user_id=100001), host.listen("0.0.0.0", 21000, user_id=100002):
        refused = run(host, "-service=web", *_PORTS, *named, status=1).output
    assert "100001 listens on port 15001, but 100002 runs web-sidecar-proxy" in refused
    assert show(host) == []


def test_a_port_that_is_excluded_keeps_its_callers(host: Host) -> None:
    run(host, "-service=web", "-proxy-uid=nobody", *_PORTS, "-exclude-inbound-port=8080")
    assert show(host)[0]["ServicePort"] == 0


def test_several_ports_of_the_application_are_redirected_unless_they_are_excluded(host: Host) -> None:
    flags = ("-service=web", "-proxy-uid=nobody", *_PORTS)
    run(host, *flags, "-service-port=22,8081,8080,8082", "-exclude-inbound-port=8082")
    assert (show(host)[0]["ServicePort"], show(host)[0]["ServicePorts"]) == (8081, [8080, 8081])
    assert "'x' is not a valid integer" in run(host, *flags, "-service-port=80,x", status=1).output


@pytest.mark.parametrize(("flags", "agents"), [([], [997]), (["-exclude-uid=997"], []), (["-only-uid=1000"], [])])
def test_only_the_agent_is_exempt_on_the_ports_of_agents(host: Host, flags: list[str], agents: list[int]) -> None:
    with host.listen("0.0.0.0", 8301, user_id=997):
        run(host, "-service=web", "-proxy-uid=nobody", *_PORTS, *flags)
    assert (show(host)[0]["AgentUsers"], show(host)[0]["ExcludedPorts"]) == (agents, [])


def test_an_agent_that_starts_later_or_on_another_port_is_reported(host: Host) -> None:
    def problems(gossip_port: int, rpc_port: int = 8300) -> list[str]:
        members = [{"Port": gossip_port, "Tags": {"port": str(rpc_port)}}]
        with (
            host.listen("127.0.0.1", 15001),
            host.listen("0.0.0.0", 21000, user_id=pwd.getpwnam("nobody").pw_uid),
            host.listen("0.0.0.0", gossip_port, user_id=997),
            host.entered(),
        ):
            return [one.text for one in check_redirections(None, gossip_port, members) if one.level != "ok"]

    flags = ("-service=web", "-proxy-uid=nobody", *_PORTS)
    assert "Unless the agent runs as nobody, add its user with -exclude-uid" in run(host, *flags).stderr
    assert "own connections to port 8300 are redirected" in problems(8301)[0]
    with host.listen("0.0.0.0", 8301, user_id=997):
        assert "-exclude-uid" not in run(host, *flags).stderr
    assert problems(8301) == []
    assert "port 9300 are redirected" in problems(8301, 9300)[0]
    assert "port 9301 are redirected" in problems(9301)[0]
    run(host, *flags, "-exclude-uid=997")
    assert problems(9301, 9300) == []


def test_ssh_connections_are_never_redirected(host: Host) -> None:
    run(host, "-service=bastion", "-proxy-uid=nobody", *_PORTS, "-service-port=22")
    assert show(host)[0]["ServicePort"] == 0


def test_two_services_need_users_and_ports_of_their_own(host: Host) -> None:
    run(host, "-service=web", "-proxy-uid=nobody", *_PORTS)
    db = ["-service=db", "-proxy-uid=nobody", "-proxy-outbound-port=15002", "-proxy-inbound-port=21001"]
    refused = run(host, *db, "-service-port=5432", status=1)
    assert "web-sidecar-proxy already redirects the same connections" in refused.output
    run(host, *db, "-service-port=5432", "-only-uid=1000")
    assert [one["ProxyId"] for one in show(host)] == ["web-sidecar-proxy", "db-sidecar-proxy"]


@pytest.mark.parametrize("by_path", [False, True])
def test_another_network_namespace_is_given_by_name_or_path(host: Host, by_path: bool) -> None:
    with hosts(1) as (other,):
        there = f"/run/netns/{other.namespace}" if by_path else other.namespace
        run(host, f"-netns={there}", "-service=web", "-proxy-uid=nobody", *_PORTS)
        assert show(host) == []
        assert len(show(other)) == 1


def test_a_sidecar_that_runs_as_root_exempts_roots_applications_with_a_warning(host: Host) -> None:
    assert "the sidecar runs as root" in run(host, "-service=web", "-proxy-uid=root", *_PORTS).output


def test_a_table_that_was_changed_by_hand_is_shown_as_such_and_can_be_removed(host: Host) -> None:
    run(host, "-service=web", "-proxy-uid=nobody", *_PORTS)
    with host.entered():
        subprocess.run(["nft", "flush", "table", "inet", "mesh-redirect-web-sidecar-proxy"], check=True)
    assert "changed by hand" in run(host, "-show").stdout
    assert show(host) == [{"ProxyId": "web-sidecar-proxy", "ChangedByHand": True}]


@pytest.mark.parametrize(
    ("flags", "problem"),
    [
        ([], "specify the service, as in -service web"),
        (["-proxy-uid=no-such-user"], "there is no user 'no-such-user' on this host"),
        (["-only-uid=nobody"], "cannot include nobody, who runs the sidecar: its traffic would loop"),
        (["-exclude-outbound-cidr=10.0.0.0/33"], "'10.0.0.0/33' does not appear to be an IPv4 or IPv6 network"),
        (["-exclude-outbound-port=70000"], "70000 is not in the range"),
        (["-exclude-uid=4294967295"], "user ID 4294967295 is not between"),
    ],
)
def test_usage_errors_are_reported(host: Host, flags: list[str], problem: str) -> None:
    named = ["-service=web", "-proxy-uid=nobody", *_PORTS, *flags] if flags else []
    assert problem in run(host, *named, status=1).output
    assert show(host) == []


def test_a_namespace_that_is_missing_is_named(host: Host) -> None:
    assert "there is no network namespace /run/netns/nowhere" in run(host, "-netns=nowhere", "-show", status=1).output
    assert "Is it a network namespace?" in run(host, "-netns=/proc/self/ns/pid", "-show", status=1).output


def test_without_nft_the_package_is_named(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patched:
        patched.setattr(nft_program, "_SYSTEM_FOLDERS", "")
        patched.setenv("PATH", "/nowhere")
        assert "install the package nftables" in run(host, "-show", status=1).output


def test_missing_network_privileges_are_reported_with_a_fix() -> None:
    command = ["setpriv", "--inh-caps=-net_admin", "--bounding-set=-net_admin", sys.executable, "-m", "agent"]
    result = subprocess.run(
        [*command, "redirect-traffic", "-show"],
        capture_output=True,
        text=True,
        cwd=Path(__file__).parents[2],
        timeout=180,
    )
    assert result.returncode == 1
    assert result.stderr.endswith("if this host is a container, give it the capability CAP_NET_ADMIN\n")


def test_the_restorer_names_a_missing_capability_and_keeps_running() -> None:
    script = """import trio
from agent.root.redirections import keep_redirections
async def main():
    with trio.move_on_after(0):
        await keep_redirections(None)
trio.run(main)"""
    command = ["setpriv", "--inh-caps=-net_admin", "--bounding-set=-net_admin", sys.executable, "-c", script]
    result = subprocess.run(command, capture_output=True, text=True, cwd=Path(__file__).parents[2], timeout=180)
    assert result.returncode == 0, result.stderr
    assert "the capability CAP_NET_ADMIN" in result.stderr


@pytest.fixture
def stored(tmp_path: Path, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the folder of stored flags, as on a host with systemd. No agent listens in the namespace."""
    monkeypatch.setattr(stored_redirections, "FOLDER", tmp_path)
    monkeypatch.setattr(stored_redirections, "is_restorable", lambda: True)
    monkeypatch.setattr(redirection_records, "FOLDER", tmp_path_factory.mktemp("run"))
    monkeypatch.setattr(kept_redirections, "run_program", lambda *_command: "")  # systemctl
    return tmp_path


def boot(host: Host, *flags: str) -> list[dict[str, object]]:
    run(host, "-remove")
    run(host, "-restore=early", "-service=web", *flags)
    return show(host)


def test_the_rules_return_without_an_agent_and_the_units_flags_win_while_they_are_set(host: Host, stored: Path) -> None:
    assert boot(host) == []
    with host.listen("127.0.0.1", 15001, user_id=998), host.listen("0.0.0.0", 21000, user_id=998):
        with host.listen("0.0.0.0", 8301, user_id=997):
            run(host, "-service=web", *_PORTS, "-only-uid=nobody", "-exclude-uid=5", "-ipv6")
        before = show(host)
        run(host, "-restore=current", "-service=web", "-only-uid=1000")
    assert before[0]["LocalUsers"] == [5, 997, 998, 65534]
    overridden = [{**before[0], "OnlyUsers": [1000], "LocalUsers": [5, 997, 998, 1000], "ClosedUsers": [1000]}]
    assert show(host) == boot(host, "-only-uid=1000") == overridden
    assert boot(host) == before
    next(stored.iterdir()).write_text("{")
    assert "cannot read" in run(host, "-restore=current", "-service=web", status=1).output


def test_an_upgrade_adopts_the_live_flags_and_adds_the_guard(host: Host, stored: Path) -> None:
    ports = {"outbound_port": 15001, "service_port": 8080, "inbound_port": 21000, "excluded_ports": frozenset({25})}
    users = {"only_users": frozenset({1000}), "sidecar_users": frozenset({998})}
    with host.entered():
        nftables.install(Redirection(proxy_id="web-sidecar-proxy", **ports, **users), "198.18.0.0/16")
    expected = [{**show(host)[0], "LocalUsers": [998, 1000]}]
    assert "Local callers of port 8080" in run(host, "-restore=upgrade").stdout
    assert show(host) == boot(host) == expected
    with host.entered():
        assert nftables.installed_virtual_network("web-sidecar-proxy") == "198.18.0.0/16"


def test_rules_with_old_stored_flags_cut_no_call(host: Host, stored: Path) -> None:
    flags = "-service=web", "-proxy-uid=998", *_PORTS, "-only-uid=1000"
    script = run(host, *flags, "-ipv6=false", "-open-other-ports", "-dry-run").stdout
    nft(host, "-f", "-", script=script)
    given = {"proxy_outbound_port": 15001, "proxy_inbound_port": 21000, "service_port": "8080", "only_uid": ["1000"]}
    (stored / "mesh-redirect-web-sidecar-proxy").write_text(json.dumps({"given": given, "found": {"proxy_uid": "998"}}))
    before = show(host)
    run(host, "-restore=upgrade")
    assert show(host) == before == boot(host)
    for _ in range(2):
        assert "-open-other-ports" in run(host, *flags).stderr
        assert show(host) == before
    run(host, *flags, "-reset")
    assert (show(host)[0]["IPv6"], show(host)[0]["ClosedUsers"]) == (True, [1000])


def test_a_repeated_command_does_not_give_the_identity_to_every_user(host: Host) -> None:
    flags = "-service=web", "-proxy-uid=998", *_PORTS
    run(host, *flags, "-only-uid=nobody")
    assert "keeping -only-uid nobody" in run(host, *flags).stderr
    assert show(host)[0]["OnlyUsers"] == [65534]
    run(host, *flags, "-reset")
    assert show(host)[0]["OnlyUsers"] == []


@pytest.mark.parametrize("flag", ["-only-uid=1000", "-proxy-outbound-port=0"])
def test_only_the_service_and_exempt_users_reach_its_port_locally(host: Host, flag: str) -> None:
    with host.listen("0.0.0.0", 8080, user_id=1000), host.listen(host.address_v6, 8080, user_id=1000):
        run(host, "-service=web", "-proxy-uid=998", *_PORTS, "-exclude-uid=5", flag)
        for address in ("127.0.0.1", host.address, host.address_v6):
            for user in (5, 998, 1000):
                host.connect(address, 8080, user_id=user).close()
            with pytest.raises(ConnectionRefusedError):
                host.connect(address, 8080, user_id=1001)


def test_the_agents_user_is_found_at_the_gossip_port_that_it_reports(host: Host, stored: Path) -> None:
    def respond() -> None:
        with api.accept()[0] as connection:
            assert connection.recv(4096).startswith(b"GET /v1/agent/self")
            connection.sendall(b'HTTP/1.0 200 OK\r\n\r\n{"Member": {"Port": 9301}}')

    with (
        host.listen("127.0.0.1", 8500) as api,
        host.listen("0.0.0.0", 9301, user_id=997),
        host.listen("0.0.0.0", 8301, user_id=5),
        ThreadPoolExecutor() as pool,
    ):
        api.settimeout(30)
        responded = pool.submit(respond)
        run(host, "-service=web", "-proxy-uid=998", *_PORTS, "-only-uid=1000")
        responded.result()
    assert show(host)[0]["LocalUsers"] == boot(host)[0]["LocalUsers"] == [997, 998, 1000]


def test_only_its_own_sidecar_gets_a_port_to_which_rules_redirect(host: Host) -> None:
    run(host, "-service=Web", "-proxy-uid=998", *_PORTS)
    with host.entered():
        assert SidecarPorts((21000, 21009), lambda _: False).lowest_free("cart-sidecar-proxy") == 21001
        assert SidecarPorts((20990, 21009), lambda _: False).lowest_free("web-sidecar-proxy") == 21000


def test_only_the_service_reaches_its_upstream_after_a_boot(host: Host, stored: Path) -> None:
    run(host, "-service=web", "-proxy-uid=998", *_PORTS, "-only-uid=1000")
    path = next(stored.iterdir())
    path.write_text(json.dumps(json.loads(path.read_text()) | {"upstream_ports": [9191]}))
    assert boot(host)[0]["UpstreamPorts"] == [9191]
    with host.listen("127.0.0.1", 9191, user_id=998):
        host.connect("127.0.0.1", 9191, user_id=1000).close()
        with pytest.raises(ConnectionRefusedError):
            host.connect("127.0.0.1", 9191, user_id=1001)


def nft(host: Host, *arguments: str, script: str = "") -> str:
    with host.entered():
        return nft_program.run_nft(*arguments, script=script)


def restore_all(host: Host) -> list[str]:
    with host.entered():
        return [proxy_id_of(table) for table in redirection_records.recorded() if redirection_records.restore(table)]


@pytest.mark.parametrize("lacks_record", [False, True])
@pytest.mark.parametrize("loss", ["flush ruleset", "flush table inet mesh-redirect-web-sidecar-proxy"])
def test_missing_rules_are_restored(host: Host, stored: Path, loss: str, lacks_record: bool) -> None:
    run(host, "-service=web", "-proxy-uid=998", *_PORTS, "-only-uid=1000", "-ipv6", "-exclude-outbound-port=25")
    if lacks_record:
        redirection_records.forget("mesh-redirect-web-sidecar-proxy")
        with host.entered():
            record_installed()
    before = nft(host, "list ruleset"), show(host)
    assert restore_all(host) == []
    nft(host, loss)
    assert restore_all(host) == ["web-sidecar-proxy"]
    assert (nft(host, "list ruleset"), show(host)) == before


@pytest.mark.parametrize("is_missing", [False, True])
def test_only_the_removed_redirection_stays_away(host: Host, stored: Path, is_missing: bool) -> None:
    run(host, "-service=web", "-proxy-uid=998", *_PORTS, "-only-uid=1000")
    ports = "-proxy-outbound-port=0", "-proxy-inbound-port=21001", "-service-port=8081"
    run(host, "-service=cart", "-proxy-uid=998", *ports)
    if is_missing:
        nft(host, "flush ruleset")
    assert "Removed: web-sidecar-proxy" in run(host, "-service=web", "-remove").stdout
    nft(host, "flush ruleset")
    assert restore_all(host) == ["cart-sidecar-proxy"]


@pytest.mark.parametrize(
    ("shown", "is_repeated", "is_restored"),
    [
        pytest.param("ActiveState=activating\nJob=", False, True, id="waiting for its sidecar"),
        pytest.param("ActiveState=inactive\nJob=81", False, True, id="waiting for the agent"),
        pytest.param("ActiveState=inactive\nJob=", False, False, id="stopped between attempts"),
        pytest.param("ActiveState=failed\nJob=", False, False, id="stopped during an attempt"),
        pytest.param("ActiveState=inactive\nJob=", True, True, id="installed again by hand"),
    ],
)
def test_the_rules_of_a_unit_that_never_became_active_end_with_it(
    host: Host, stored: Path, monkeypatch, shown: str, is_repeated: bool, is_restored: bool
) -> None:
    monkeypatch.setattr(redirection_records, "run_program", lambda *_command: shown)  # systemctl
    run(host, "-service=web", "-proxy-uid=998", *_PORTS)
    run(host, "-service=web", "-restore=early")
    if is_repeated:
        run(host, "-service=web", "-proxy-uid=998", *_PORTS)
    nft(host, "flush ruleset")
    assert restore_all(host) == ["web-sidecar-proxy"] * is_restored
    assert len(redirection_records.recorded()) == is_restored


def test_changed_upstreams_are_restored_until_the_next_command(host: Host, stored: Path) -> None:
    flags, table = ("-service=web", "-proxy-uid=998", *_PORTS, "-only-uid=1000"), "mesh-redirect-web-sidecar-proxy"
    run(host, *flags)
    for ports in ([9191, 9192], [], [9193]):
        redirection_records.record_update(table, upstream_commands(table, ports))
        nft(host, "flush ruleset")
        assert (restore_all(host), show(host)[0]["UpstreamPorts"]) == (["web-sidecar-proxy"], ports)
    run(host, *flags)
    assert "9193" not in redirection_records.script(table)


def test_a_manual_edit_is_not_undone(host: Host, stored: Path) -> None:
    run(host, "-service=web", "-proxy-uid=998", *_PORTS)
    nft(host, "add element inet mesh-redirect-web-sidecar-proxy excluded_ports { 25 }")
    assert restore_all(host) == []
    assert show(host)[0]["ExcludedPorts"] == [25]


def test_each_flush_wakes_the_restorer_and_is_logged(host: Host, stored: Path, caplog, monkeypatch) -> None:
    async def flush_twice() -> None:
        async with open_agent_client("http://127.0.0.1:8500") as client, trio.open_nursery() as nursery:
            nursery.start_soon(keep_redirections, UpstreamFollowers(client, nursery))
            for count in (1, 2):
                nft(host, "flush ruleset")
                await until(lambda count=count: caplog.text.count("restored the redirection to web-") == count)
            nursery.cancel_scope.cancel()

    run(host, "-service=web", "-proxy-uid=998", *_PORTS)
    before = show(host)
    monkeypatch.setattr(redirection_records, "run_nft", partial(nft, host))  # Trio's threads are in any namespace
    with host.entered():
        trio.run(flush_twice)
    assert show(host) == before


def test_a_fast_open_cookie_from_another_users_port_does_not_open_a_closed_one() -> None:
    closed = {"closes_other_ports": True, "closed_users": frozenset({1000})}
    script = nftables_script(Redirection(proxy_id="web", service_port=8080, inbound_port=21000, **closed))

    def send_with_syn(port: int) -> bool:
        """Return whether the server has accepted the data in the SYN."""
        with client.entered(), socket.socket() as caller:
            caller.sendto(b"early", socket.MSG_FASTOPEN, (server.address, port))
            return bool(caller.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 8)[5] & 32)  # TCPI_OPT_SYN_DATA

    with hosts(2) as (server, client), ExitStack() as stack:
        with server.entered():
            Path("/proc/sys/net/ipv4/tcp_fastopen").write_text("3")
        nft(server, "-f", "-", script=script)
        for port, user_id in ((7000, 1000), (7001, 1001)):
            listener = stack.enter_context(server.listen(server.address, port, user_id=user_id))
            listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_FASTOPEN, 5)
        assert [send_with_syn(7001), send_with_syn(7001)] == [False, True]  # the first one gets the cookie
        with pytest.raises(ConnectionRefusedError):
            send_with_syn(7000)
        nft(server, "-c", "-f", "-", script=nft(server, "list ruleset"))
        assert show(server)[0]["ClosedUsers"] == [1000]  # beside the ports that the rules have learned
