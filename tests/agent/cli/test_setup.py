"""The parts of the setup commands that need no host of their own. tests/manual runs the commands."""

import ipaddress
import signal

import click
import pytest
from click.testing import CliRunner

from agent.cli.common import installation
from agent.cli.common.client import LOCAL_ADDRESS, http_client
from agent.cli.local.run_agent import read_configuration
from agent.cli.main import cli
from agent.cli.setup import contents, docker_engine, local_agent
from agent.cli.setup.changes import transaction
from agent.cli.setup.host_checks import candidate_addresses
from agent.cli.setup.join import argument_value, is_token
from agent.common.config import needs_restart
from agent.common.config.interfaces import InterfaceAddress
from agent.common.definitions.registration import service_definition
from agent.common.definitions.resources import read_resources
from agent.common.http.api_client import TOKEN_HEADER
from agent.host.workloads.definition import workload_definition
from agent.server.ca.join_check import host_settings, shared_settings
from mesh.errors import ConfigError, Refused
from mesh.model.host_workloads import WorkloadSpec

TOKEN = f"mesh1.client.{'p' * 22}.0123abcd.{'0' * 32}@10.0.0.1:8300"
SERVER = contents.agent_settings("s1", "10.0.0.1", "dc1", is_server=True)
FIRST_SERVER = SERVER | contents.new_cluster_settings("k" * 43 + "=")


def configuration(folder, *files):
    paths = [folder / f"{number}.json" for number in range(len(files))]
    for path, settings in zip(paths, files, strict=True):
        path.write_text(contents.as_file(settings))
    return read_configuration(tuple(paths), None, (), {}, lenient=False)


@pytest.mark.parametrize("text", ["", " \n", '{"runtimes": null}', '\ufeff{"runtimes": {}}\r\n'])
def test_settings_that_docker_accepts_are_valid(tmp_path, text):
    (tmp_path / "daemon.json").write_bytes(text.encode())
    assert docker_engine._read_settings(tmp_path / "daemon.json")[1] == {}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_key_or_token_file_may_be_saved_on_windows(tmp_path, encoding):
    (tmp_path / "secret").write_bytes(f"{TOKEN}\r\n".encode(encoding))
    assert argument_value(f"@{tmp_path}/secret") == TOKEN


def test_the_first_server_is_secure_and_creates_a_cluster_only_once(tmp_path):
    first = configuration(tmp_path, FIRST_SERVER, contents.bootstrap_settings("0" * 8 + "-0000" * 4 + "0" * 8))
    later = configuration(tmp_path, FIRST_SERVER)
    for config in (first, later):
        assert (config.acl.enabled, config.acl.default_policy, config.own_intention_policy) == (True, "deny", "deny")
        assert config.gossip_key
    assert (first.bootstrap_expect, first.bootstrap_secure, later.bootstrap_expect) == (1, True, 0)


def test_bootstrap_secure_is_rejected_for_several_founding_servers(tmp_path):
    with pytest.raises(ConfigError, match="bootstrap_secure: needs bootstrap_expect = 1"):
        configuration(tmp_path, SERVER | {"bootstrap_secure": True, "bootstrap_expect": 3})


@pytest.mark.parametrize(
    "leaders",
    [FIRST_SERVER, SERVER, SERVER | {"primary_datacenter": "dc2", "connect": {"virtual_ip_cidr_v4": "241.0.0.0/8"}}],
)
def test_a_new_server_gets_the_leaders_policies_and_no_others(tmp_path, leaders):
    leader = configuration(tmp_path, leaders)
    new = configuration(tmp_path, SERVER | shared_settings(leader))
    assert set(needs_restart(leader, new)) <= {"encrypt"}
    assert new.acl == leader.acl


@pytest.mark.parametrize("given", [{}, {"use_cache": True}, {"use_cache": False}])
def test_new_hosts_take_over_use_cache_only_if_the_operator_has_set_it(tmp_path, given):
    leader, own = configuration(tmp_path, SERVER | {"dns_config": given}), {"dns_config": {"only_passing": True}}
    for settings in (shared_settings(leader), host_settings(leader)):
        dns = configuration(tmp_path, SERVER | settings, own).dns
        assert (dns.use_cache, dns.only_passing) == (given.get("use_cache", True), True)
        assert dns.sets_use_cache == bool(given)


def test_removing_a_join_token_needs_no_restart(tmp_path):
    assert needs_restart(configuration(tmp_path, SERVER | {"join_token": TOKEN}), configuration(tmp_path, SERVER)) == ()


@pytest.mark.parametrize(("port", "path", "calls"), [(80, "", []), (80, "/up", [("db", 5432)]), (0, "", [("db", 1)])])
def test_a_service_file_is_valid(tmp_path, port, path, calls):
    definition = contents.service_definition("web", port, path, calls, "secret", {"version": "v2"})
    config = configuration(tmp_path, SERVER, definition)
    assert ([one.body["meta"] for one in config.services], config.notices) == ([{"version": "v2"}], ())


@pytest.mark.parametrize(("path", "failures", "expected"), [("/up", 3, 3), ("/up", 1, 0), ("", 1, 0)])
def test_the_threshold_reaches_the_check_of_a_service_and_of_a_unit(path, failures, expected):
    written = contents.service_definition("web", 80, path, [], "", {}, check_failures=failures)["service"]
    spec = WorkloadSpec(service="web", kind="unit", ports=(80,), check_path=path, check_failures=failures)
    for definition in (service_definition(written), workload_definition("web", spec, 15001)):
        assert definition.checks[-1].failures_before_critical == expected


def test_the_resources_of_a_site_are_valid_without_notes():
    resources = [contents.gateway("edge"), *contents.site("shop.example", "web", 8000, "edge")]
    resources += [contents.lets_encrypt("acme", ""), contents.certificate("shop.example", "acme")]
    reading = read_resources({"": "---\n".join(map(contents.as_file, resources)).encode()})
    assert [one.notes for one in reading.accepted] == [()] * len(resources)


def test_a_truncated_join_token_is_not_taken_for_an_address():
    assert all(is_token(TOKEN[:length]) for length in range(len("mesh1.client."), len(TOKEN) + 1))
    assert is_token(TOKEN[5:])
    assert not any(map(is_token, ("mesh1", "mesh1.server.example.com", "10.0.0.1:8301", "[::1]:8301")))


@pytest.mark.parametrize(
    ("interfaces", "expected"),
    [
        ({"eth0": "10.0.0.1/8", "docker0": "172.17.0.1/16", "eth1": "fd00::1/64"}, ["10.0.0.1"]),
        ({"eth0": "10.0.0.1/8", "eth1": "192.0.2.1/24"}, ["10.0.0.1", "192.0.2.1"]),
        ({"eth0": "fd00::1/64", "eth1": "fe80::1/64"}, ["fd00::1"]),
    ],
)
def test_addresses_of_containers_and_links_are_no_candidates(interfaces, expected):
    found = [InterfaceAddress(name, ipaddress.ip_interface(text)) for name, text in interfaces.items()]
    assert candidate_addresses(found) == expected


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("service add ../web -port 80", "reserved or invalid"),
        ("service add web", "specify -port, -calls or both"),
        ("service add web -calls db", "SERVICE:PORT"),
        ("service add web -port 80 -calls db:80", "only once"),
        ("service add web -port 80 -check health", "a path such as /health"),
        ("service add web -calls db@:1", "is not a service such as"),
        ("service add web -calls db:1 -callers a", "-callers needs -port"),
        ("service add web -port 1 -callers a@dc2", "leave out the @"),
        ("service grant web", "NAME=HOST"),
        ("expose web -host a.example -path /a/../b=api", "/PREFIX=SERVICE"),
        ("expose web -host https://shop.example", "not a DNS name"),
        ("expose web -host shop.example -issuer a -email b", "at most one"),
        ("join 10.0.0.1 -dry-run", "need a complete join token"),
        (f"join {TOKEN} 10.0.0.1", "no further argument"),
    ],
)
def test_invalid_arguments_are_named(arguments, message):
    result = CliRunner().invoke(cli, arguments.split())
    assert (result.exit_code, message in result.output) == (1, True), result.output


def change_files(changes, folder):
    changes.make_folder(folder / "new/inner", 0o700)
    changes.write(folder / "new/inner/file", "a secret", 0o600, secret="secret")
    changes.write(folder / "replaced", "new", 0o600)
    changes.remove(folder / "removed")


@pytest.fixture
def folder(tmp_path):
    """A directory that must be unchanged after the test."""
    for name in ("replaced", "removed"):
        (tmp_path / name).write_text(name)
        (tmp_path / name).chmod(0o640)
    yield tmp_path
    found = {path.name: (path.read_text(), path.stat().st_mode & 0o777) for path in tmp_path.iterdir()}
    assert found == {name: (name, 0o640) for name in ("replaced", "removed")}


def reject():
    raise Refused("rejected")


@pytest.mark.parametrize(
    ("fail", "error"), [(reject, click.ClickException), (lambda: signal.raise_signal(signal.SIGHUP), KeyboardInterrupt)]
)
def test_an_error_or_a_hangup_restores_the_files(folder, fail, error):
    with pytest.raises(error), transaction(dry_run=False) as changes:  # noqa: PT012
        change_files(changes, folder)
        assert (folder / "replaced").read_text() == "new"
        fail()


def test_a_failed_undo_is_reported_and_does_not_stop_the_others(folder):
    expected = pytest.raises(click.ClickException, match="Not all changes could be undone: rejected")
    with expected, transaction(dry_run=False) as changes:
        change_files(changes, folder)
        changes.on_failure(reject)
        reject()


def test_a_dry_run_prints_files_without_their_secrets(folder, capsys):
    with transaction(dry_run=True) as changes:
        change_files(changes, folder)
    assert capsys.readouterr().out == "a (hidden)new"


def test_the_stored_token_goes_only_to_the_local_agent_and_yields_to_a_given_one(tmp_path, monkeypatch):
    monkeypatch.setattr(installation, "CREDENTIAL", tmp_path / "token")
    (tmp_path / "token").write_text("stored\n")
    with click.Context(click.Command("any")):
        assert http_client(LOCAL_ADDRESS, 1.0).headers[TOKEN_HEADER] == "stored"
        assert TOKEN_HEADER not in http_client("10.0.0.1:8500", 1.0).headers
        assert TOKEN_HEADER not in http_client(LOCAL_ADDRESS, 1.0, prefix="consul-").headers
        monkeypatch.setenv("CONSUL_HTTP_TOKEN", "given")
        assert http_client(LOCAL_ADDRESS, 1.0).headers[TOKEN_HEADER] == "given"


def test_the_hosts_token_is_the_fallback_and_is_never_read_through_a_link(tmp_path, monkeypatch):
    monkeypatch.setattr(installation, "CREDENTIAL", tmp_path / "absent")
    (tmp_path / "own").write_text("of the host\n")
    (tmp_path / "link").symlink_to(tmp_path / "own")
    for name, expected in (("own", "of the host"), ("link", "")):
        monkeypatch.setattr(installation, "HOST_TOKEN", tmp_path / name)
        assert installation.stored_token() == expected


def test_root_follows_no_link_in_place_of_the_agents_log(tmp_path, monkeypatch):
    monkeypatch.setattr(local_agent, "LOG_FILE", tmp_path / "agent.log")
    (tmp_path / "agent.log").symlink_to(tmp_path / "passwd")
    with pytest.raises(OSError, match="symbolic link"):
        local_agent.open_log()
