"""Every command of the CLI against a real agent in dev mode."""

import base64
import json
import os
import select
import signal
import subprocess
import sys
import tarfile
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import consul
import pytest
from click.testing import Result
from consul.exceptions import ConsulException

from tests.e2e.commands import run_mesh
from tests.support.agents.processes import READY_S, AgentProcess, wait_until

_ROOT = Path(__file__).parents[2]

_KEY = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8="

Run = Callable[..., Result | subprocess.CompletedProcess[str]]


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[AgentProcess]:
    """A dev agent. Each test removes the services, intentions and config entries that it adds."""
    agent = AgentProcess(
        "dev", tmp_path_factory.mktemp("cli"), "-dev", f"-encrypt={_KEY}", "-hcl=disable_remote_exec = false"
    )
    agent.start()
    try:
        wait_until(lambda: b"serfHealth" in agent.get("/v1/health/node/dev"), why=agent.log.read_text)
        wait_until(lambda: b"certified" in agent.get("/v1/operator/tls"), why=agent.log.read_text)
        yield agent
    finally:
        agent.stop()


@pytest.fixture
def address(agent: AgentProcess) -> str:
    return f"{agent.address}:{agent.http}"


@pytest.fixture
def mesh(agent: AgentProcess) -> Run:
    return partial(run_mesh, agent)


@pytest.fixture
def mesh_process(address: str) -> Run:
    """As `mesh`, in a pipe as a script would: for commands that start others, which write to the pipe themselves."""

    def run(*args: str, status: int = 0, stdin: str = "") -> subprocess.CompletedProcess[str]:
        result = subprocess.run(
            [sys.executable, "-m", "agent", *args],
            env={**os.environ, "MESH_HTTP_ADDR": address},
            input=stdin,
            capture_output=True,
            text=True,
            timeout=READY_S,
            cwd=_ROOT,
        )
        assert result.returncode == status, result.stdout + result.stderr
        return result

    return run


def test_members_are_listed_in_plain_columns(mesh: Run) -> None:
    heading, row = mesh("members").stdout.splitlines()
    consul = ["Node", "Address", "Status", "Type", "Build", "Protocol", "DC", "Partition", "Segment"]
    assert heading.split() == [*consul, "Mesh"]
    assert row.split()[0] == "dev"
    assert row.split()[2:5] == ["alive", "server", "1.22.0"]


def test_members_as_json_carry_their_tags(mesh: Run) -> None:
    (member,) = json.loads(mesh("members", "-format=json").stdout)
    assert member["Tags"]["role"] == "consul"


def test_members_are_filtered_by_an_expression(mesh: Run) -> None:
    assert len(mesh("members", "-filter", 'Tags["role"] == "consul"').stdout.splitlines()) == 2
    mesh("members", "-filter", 'Tags["role"] == "node"', status=2)


def test_no_matching_member_exits_with_2(mesh: Run) -> None:
    assert mesh("members", "-status=left", status=2).stdout == ""


def test_a_value_is_read_back_exactly(mesh: Run, tmp_path: Path) -> None:
    file = tmp_path / "value"
    file.write_text("from a file")
    assert mesh("kv", "put", "cli/a", "one").stdout == "Success! Data written to: cli/a\n"
    assert mesh("kv", "get", "cli/a").stdout == "one\n"
    mesh("kv", "put", "cli/a", "-", stdin="from stdin")
    assert mesh("kv", "get", "cli/a").stdout == "from stdin\n"
    mesh("kv", "put", "cli/a", f"@{file}")
    assert mesh("kv", "get", "cli/a").stdout == "from a file\n"


def test_compare_and_set_rejects_a_stale_index(mesh: Run) -> None:
    mesh("kv", "put", "-cas", "-modify-index=0", "cli/cas", "one")
    refused = mesh("kv", "put", "-cas", "-modify-index=0", "cli/cas", "two", status=1)
    assert "did not write to cli/cas" in refused.stderr
    assert mesh("kv", "get", "cli/cas").stdout == "one\n"


def test_a_lock_is_held_until_its_session_ends(mesh: Run, address: str) -> None:
    host, port = address.split(":")
    client = consul.Consul(host=host, port=int(port))
    first, second = client.session.create(lock_delay=0), client.session.create(ttl=86400)  # both hang on serfHealth
    acquired = mesh("kv", "put", "-acquire", f"-session={first}", "cli/lock", "one")
    assert acquired.stdout == "Success! Lock acquired on: cli/lock\n"
    refused = mesh("kv", "put", "-acquire", f"-session={second}", "cli/lock", "two", status=1)
    assert "did not acquire the lock on cli/lock" in refused.stderr
    assert "does not hold it" in mesh("kv", "put", "-release", f"-session={second}", "cli/lock", status=1).stderr
    assert "need -session" in mesh("kv", "put", "-acquire", "cli/lock", status=1).stderr
    assert client.session.destroy(first)
    mesh("kv", "put", "-acquire", f"-session={second}", "cli/lock", "two")
    assert client.session.renew(second)["ID"] == second
    unlock = {"KV": {"Verb": "unlock", "Key": "cli/lock", "Session": second}}
    check = {"KV": {"Verb": "check-session", "Key": "cli/lock", "Session": second}}
    assert len(client.txn.put([check, unlock])["Results"]) == 2
    with pytest.raises(ConsulException, match="lock isn't held"):
        client.txn.put([unlock])


def test_keys_are_listed_and_deleted_by_prefix(mesh: Run) -> None:
    for key in ("cli/tree/a", "cli/tree/b/c"):
        mesh("kv", "put", key, key)
    assert mesh("kv", "get", "-keys", "cli/tree/").stdout.split() == ["cli/tree/a", "cli/tree/b/"]
    assert mesh("kv", "get", "-recurse", "cli/tree/").stdout.splitlines()[0] == "cli/tree/a:cli/tree/a"
    mesh("kv", "delete", "-recurse", "cli/tree/")
    assert mesh("kv", "get", "cli/tree/a", status=1).stderr.startswith("Error: no key exists at: cli/tree/a\n")


def test_a_service_is_registered_shown_and_deregistered(mesh: Run, tmp_path: Path) -> None:
    file = tmp_path / "db.json"
    file.write_text(json.dumps({"service": {"name": "db", "port": 5432, "tags": ["primary"]}}))
    assert mesh("services", "register", str(file)).stdout == "Registered service: db\n"
    mesh("services", "register", "-name=cache", "-id=cache-1", "-port=6379", "-tag=v1")
    listed = mesh("catalog", "services", "-tags").stdout.splitlines()
    assert [line.split() for line in listed if line.startswith(("db", "cache"))] == [["cache", "v1"], ["db", "primary"]]
    assert mesh("services", "deregister", str(file)).stdout == "Deregistered service: db\n"
    mesh("services", "deregister", "-id=cache-1")
    assert mesh("services", "deregister", "-id=cache-1", status=1).stderr


def test_the_catalog_knows_its_node_and_datacenter(mesh: Run) -> None:
    assert mesh("catalog", "datacenters").stdout == "dc1\n"
    heading, row = mesh("catalog", "nodes").stdout.splitlines()
    assert heading.split() == ["Node", "ID", "Address", "DC"]
    assert row.split()[0] == "dev"
    assert json.loads(mesh("catalog", "nodes", "-format=json").stdout)[0]["Node"] == "dev"


def test_names_that_match_no_service_get_a_note(mesh: Run, tmp_path: Path) -> None:
    mesh("services", "register", "-name=checkout", "-port=80")
    note = "Warning: service chekout is not registered yet (did you mean checkout?)\n"
    assert mesh("intention", "create", "checkout", "chekout").stderr == note
    mesh("intention", "delete", "checkout", "chekout")
    caller = tmp_path / "caller.hcl"
    caller.write_text("""
        name = "caller"
        port = 81
        connect { sidecar_service { proxy {
          upstreams { destination_name = "chekout" local_bind_port = 19191 }
          upstreams { destination_name = "far" destination_peer = "east" local_bind_port = 19192 }
          upstreams { destination_name = "near" destination_type = "prepared_query" local_bind_port = 19193 }
        } } }
    """)
    assert mesh("services", "register", str(caller)).stderr == note
    for name in ("caller", "checkout"):
        mesh("services", "deregister", f"-id={name}")


def test_a_declared_service_without_instances_is_explained_by_either_name(mesh: Run, tmp_path: Path) -> None:
    mesh("services", "register", "-name=shopper", "-port=80")
    entry = tmp_path / "idle.json"
    entry.write_text('{"Kind": "service-traffic", "Name": "idle_shop", "Meta": {"namespace": "shop"}}')
    mesh("config", "write", str(entry))
    found = mesh("explain", "-from=shopper", "-to=idle.shop")
    assert "idle_shop" in found.stdout
    assert found.stderr == mesh("explain", "-from=shopper", "-to=idle_shop").stderr == ""
    mesh("config", "delete", "-kind=service-traffic", "-name=idle_shop")
    mesh("services", "deregister", "-id=shopper")


def test_a_service_entry_host_is_not_noted_as_unregistered(mesh: Run, tmp_path: Path) -> None:
    entry, caller = tmp_path / "entry.yaml", tmp_path / "caller.hcl"
    entry.write_text("""
        apiVersion: networking.istio.io/v1
        kind: ServiceEntry
        metadata: {name: payments}
        spec:
          hosts: [payments.example]
          resolution: STATIC
          ports: [{number: 9030, name: tcp, protocol: TCP}]
          endpoints: [{address: 127.0.0.1}]
    """)
    caller.write_text("""
        name = "caller"
        port = 81
        connect { sidecar_service { proxy {
          upstreams { destination_name = "payments.example" local_bind_port = 19191 }
        } } }
    """)
    mesh("apply", "-f", str(entry))
    assert mesh("services", "register", str(caller)).stderr == ""
    wait_until(lambda: "caller" in mesh("catalog", "services").stdout)
    assert mesh("intention", "create", "-deny", "caller", "payments.example").stderr == ""
    mesh("delete", "-f", str(entry))
    assert "payments.example is not registered" in mesh("services", "register", str(caller)).stderr
    mesh("intention", "delete", "caller", "payments.example")
    mesh("services", "deregister", "-id=caller")


def test_an_intention_decides_until_it_is_deleted(mesh: Run) -> None:
    assert mesh("intention", "check", "web", "api").stdout == "Allowed\n"
    assert mesh("intention", "create", "-deny", "web", "api").stdout == "Created: web => api (deny)\n"
    assert mesh("intention", "check", "web", "api", status=1).stdout == "Denied\n"
    assert "-replace" in mesh("intention", "create", "web", "api", status=1).stderr
    mesh("intention", "create", "-replace", "web", "api")
    assert mesh("intention", "list").stdout.splitlines()[1].split()[1:] == ["web", "allow", "api", "9"]
    assert "Action:       allow" in mesh("intention", "get", "web", "api").stdout
    assert len(json.loads(mesh("intention", "match", "-format=json", "api").stdout)) == 1
    mesh("intention", "create", "-replace", "-deny", "-audit", "web", "api")
    assert mesh("intention", "list").stdout.splitlines()[1].split()[1:] == ["web", "deny", "(audit)", "api", "9"]
    assert mesh("intention", "delete", "web", "api").stdout == "Intention deleted.\n"
    assert mesh("intention", "get", "web", "api", status=1).stderr
    entry = json.dumps({"Kind": "service-intentions", "Name": "api", "Sources": []})
    assert "`mesh config write`" in mesh("intention", "create", "-file", "-", stdin=entry, status=1).stderr


def test_a_config_entry_is_written_read_and_deleted(mesh: Run) -> None:
    entry = json.dumps({"Kind": "service-defaults", "Name": "api", "Protocol": "http"})
    assert mesh("config", "write", "-", stdin=entry).stdout == "Config entry written: service-defaults/api\n"
    assert json.loads(mesh("config", "read", "-kind=service-defaults", "-name=api").stdout)["Protocol"] == "http"
    assert mesh("config", "list", "-kind", "service-defaults").stdout == "api\n"
    mesh("config", "delete", "-kind=service-defaults", "-name=api")
    assert mesh("config", "read", "-kind=service-defaults", "-name=api", status=1).stderr


def test_an_invalid_config_entry_is_rejected_with_a_message(mesh: Run) -> None:
    error = mesh("config", "write", "-", stdin='{"Kind": "no-such-kind", "Name": "x"}', status=1).stderr
    assert "no-such-kind" in error


def test_info_shows_raft_and_gossip(mesh: Run) -> None:
    lines = mesh("info").stdout.splitlines()
    assert "raft:" in lines
    assert "serf_lan:" in lines
    assert "\tstate = Leader" in lines


def test_a_failed_join_prints_the_reason(mesh: Run) -> None:
    assert "cannot join through 127.0.0.1:1" in mesh("join", "127.0.0.1:1", status=1).stderr


def test_one_address_is_enough_to_join(mesh: Run, address: str) -> None:
    joined = mesh("join", "127.0.0.1:1", f"{address.partition(':')[0]}:8301")
    assert joined.stdout == "Successfully joined cluster by contacting 1 nodes.\n"
    assert "Check that an agent is running there" in joined.stderr


@pytest.mark.parametrize(
    ("arguments", "status", "said"),
    [
        (("catalog", "nodes", "-service=none"), 0, "No nodes match"),
        (("catalog", "services", "-node=nobody"), 0, "No services match"),
        (("intention", "list"), 2, "There are no intentions"),
        (("kv", "put", "-cas", "cli/once", "again"), 1, "it exists already"),
        (("kv", "put", "/cli/slash", "1"), 1, "Invalid key name"),
        (("services", "register", "{file}"), 1, "service.json:2: service.prot: unknown key (did you mean port?)"),
        (("config", "write", "{file}"), 1, "service.json: Payload does not contain a kind"),
        (("config", "read", "-kind=mesh", "-name=mesh"), 1, "See `mesh config list -kind=KIND`"),
        (("members", "-segment=alpha"), 1, "Network segments are not supported"),
        (("kv", "get", "-namespace=team", "a"), 1, "Namespaces are a Consul Enterprise feature"),
    ],
)
def test_empty_results_and_errors_suggest_a_next_step(
    mesh: Run, tmp_path: Path, arguments: tuple[str, ...], status: int, said: str
) -> None:
    file = tmp_path / "service.json"
    file.write_text('{"service": {"name": "web",\n "prot": 80}}')
    mesh("kv", "put", "cli/once", "1")
    result = mesh(*(argument.format(file=file) for argument in arguments), status=status)
    assert said in result.stderr
    assert result.stdout == ""


def test_keys_are_found_with_a_leading_slash_and_below_a_prefix(mesh: Run) -> None:
    mesh("kv", "put", "-base64", "cli/deep/a/b", "-", stdin="aGFs\nbG8=\n")
    assert mesh("kv", "get", "/cli/deep/a/b").stdout == "hallo\n"
    assert mesh("kv", "get", "-keys", "-recurse", "cli/deep").stdout == "cli/deep/a/b\n"
    mesh("kv", "import", "-prefix=cli/moved", "-", stdin=mesh("kv", "export", "/cli/deep").stdout)
    assert mesh("kv", "get", "cli/moved/cli/deep/a/b").stdout == "hallo\n"
    assert mesh("kv", "delete", "-recurse", "/cli/moved").stdout == "Success! Deleted keys with prefix: cli/moved\n"


def test_a_service_is_described_by_flags_alone(mesh: Run) -> None:
    flags = ("-name=far", "-port=1", "-meta=a=b", "-tagged-address=wan=203.0.113.9:80", "-tag=one")
    mesh("services", "register", *flags)
    (instance,) = json.loads(mesh("watch", "-type=service", "-service=far", "-tag=one").stdout)
    assert instance["Service"]["TaggedAddresses"]["wan"] == {"Address": "203.0.113.9", "Port": 80}
    assert instance["Service"]["Meta"] == {"a": "b"}
    assert (
        "is not in the form HOST:PORT"
        in mesh("services", "register", "-name=x", "-tagged-address=lan=x", status=1).stderr
    )
    mesh("services", "deregister", "-id=far")


def test_force_leave_of_an_unknown_member_is_rejected_by_name(mesh: Run) -> None:
    assert "nobody" in mesh("force-leave", "nobody", status=1).stderr


def test_a_single_block_in_a_file_is_read_as_a_list(mesh: Run, address: str, tmp_path: Path) -> None:
    file = tmp_path / "dashboard.hcl"
    file.write_text("""
        service {
          name = "dashboard"
          port = 9002
          checks { ttl = "1h" }
          connect { sidecar_service { proxy {
            upstreams {
              destination_name = "counting"
              local_bind_port  = 21079
            }
          } } }
        }
    """)
    mesh("services", "register", str(file))
    with urllib.request.urlopen(f"http://{address}/v1/agent/service/dashboard-sidecar-proxy") as response:
        (upstream,) = json.load(response)["Proxy"]["Upstreams"]
    assert (upstream["DestinationName"], upstream["LocalBindPort"]) == ("counting", 21079)
    mesh("services", "deregister", str(file))


def test_redirection_takes_its_ports_from_the_agent(mesh: Run, tmp_path: Path) -> None:
    file = tmp_path / "shop.json"
    transparent = {"mode": "transparent", "transparent_proxy": {"outbound_listener_port": 21076}}
    proxy = {**transparent, "config": {"bind_port": 21077}}
    file.write_text(json.dumps({"name": "shop", "port": 8080, "connect": {"sidecar_service": {"proxy": proxy}}}))
    mesh("services", "register", str(file))
    wanted = ["redirect-traffic", "-dry-run", f"-proxy-uid={os.getuid()}"]
    script = mesh(*wanted, "-service=shop").stdout
    assert {line.rpartition(":")[2] for line in script.splitlines() if "redirect to" in line} == {"21076", "21077"}
    assert "set service_port { typeof tcp dport; elements = { 8080 } }" in script
    assert "redirect to :21078" in mesh(*wanted, "-service=shop", "-proxy-inbound-port=21078").stdout
    refused = mesh(*wanted, "-service=shopp", status=1).stderr
    assert "the local agent has no sidecar 'shopp-sidecar-proxy'; it has shop-sidecar-proxy" in refused
    mesh("services", "deregister", str(file))


def test_outbound_redirection_needs_a_transparent_sidecar_and_inbound_does_not(mesh: Run, tmp_path: Path) -> None:
    file = tmp_path / "till.json"
    file.write_text(json.dumps({"name": "till", "port": 8080, "connect": {"sidecar_service": {"port": 21078}}}))
    mesh("services", "register", str(file))
    wanted = ["redirect-traffic", "-dry-run", f"-proxy-uid={os.getuid()}", "-service=till"]
    assert "till-sidecar-proxy is not in transparent mode" in mesh(*wanted, status=1).stderr
    script = mesh(*wanted, "-proxy-outbound-port=0").stdout
    assert {line.rpartition(":")[2] for line in script.splitlines() if "redirect to" in line} == {"21078"}
    mesh("services", "deregister", str(file))


def test_operators_can_read_and_change_the_autopilot_settings(mesh: Run) -> None:
    heading, row = mesh("operator", "raft", "list-peers").stdout.splitlines()
    columns = ["Node", "ID", "Address", "State", "Voter", "RaftProtocol", "Commit", "Index", "Trails", "Leader", "By"]
    assert heading.split() == columns
    assert row.split()[0] == "dev"
    assert row.split()[3:6] == ["leader", "true", "3"]
    assert row.split()[-1] == "-"
    assert "Healthy:                      true" in mesh("operator", "autopilot", "state").stdout
    changed = mesh("operator", "autopilot", "set-config", "-min-quorum=1", "-cleanup-dead-servers=false")
    assert changed.stdout == "Configuration updated!\n"
    settings = mesh("operator", "autopilot", "get-config").stdout.splitlines()
    assert {"CleanupDeadServers = false", "MinQuorum = 1", 'UpgradeVersionTag = ""'} <= set(settings)
    assert "no other voter" in mesh("operator", "raft", "transfer-leader", status=1).stderr
    assert "was not found" in mesh("operator", "raft", "remove-peer", "-id=nobody", status=1).stderr


def test_the_printed_ca_configuration_can_be_edited_and_set_again(mesh: Run, tmp_path: Path) -> None:
    file = tmp_path / "ca.json"
    shown = json.loads(mesh("connect", "ca", "get-config").stdout)
    shown["Config"] |= {"LeafCertTTL": "24h", "PrivateKeyBits": 384}
    file.write_text(json.dumps(shown))
    for _ in range(2):
        assert mesh("connect", "ca", "set-config", "-config-file", str(file)).stdout == "Configuration updated!\n"
    assert json.loads(mesh("connect", "ca", "get-config").stdout)["Config"] == shown["Config"]
    shown["Config"]["LeafCertTTL"] = "1m"
    file.write_text(json.dumps(shown))
    assert "leaf cert TTL must be" in mesh("connect", "ca", "set-config", "-config-file", str(file), status=1).stderr


def test_a_snapshot_is_saved_privately_inspected_and_restored(mesh: Run, tmp_path: Path) -> None:
    file = tmp_path / "backup.snap"
    mesh("kv", "put", "cli/snapshot", "before")
    assert mesh("snapshot", "save", str(file)).stdout.startswith("Saved and verified snapshot to index ")
    assert file.stat().st_mode & 0o777 == 0o600
    shown = mesh("snapshot", "inspect", str(file)).stdout
    assert "Version      1" in shown
    assert "Kv" in shown
    keys = json.loads(mesh("snapshot", "inspect", "-kvdetails", "-kvfilter=cli/snap", "-format=json", str(file)).stdout)
    assert [(row["Name"], row["Count"]) for row in keys["StatsKV"]] == [("cli/snapshot", 1)]
    rows = [json.loads(line) for line in mesh("snapshot", "decode", str(file)).stdout.splitlines()]
    assert rows[0]["Type"] == "SnapshotHeader"
    assert [row["Data"]["key"] for row in rows if row["Type"] == "Kv"].count("cli/snapshot") == 1
    mesh("snapshot", "save", "-append-filename=status,dc", str(file))
    assert (tmp_path / "backup-dc1-leader.snap").exists()
    mesh("kv", "put", "cli/snapshot", "after")
    assert mesh("snapshot", "restore", str(file)).stdout == "Restored snapshot\n"
    assert mesh("kv", "get", "cli/snapshot").stdout == "before\n"
    file.write_bytes(file.read_bytes()[:-30])
    assert "cut short" in mesh("snapshot", "inspect", str(file), status=1).stderr
    assert "nothing was changed" in mesh("snapshot", "restore", str(file), status=1).stderr


def test_a_watch_runs_its_command_for_each_event_until_that_fails(mesh: Run, mesh_process: Run) -> None:
    fired = mesh("event", "-name=deploy", "-node=dev", "first").stdout
    (event,) = json.loads(mesh("watch", "-type=event", "-name=deploy").stdout)
    assert fired == f"Event ID: {event['ID']}\n"
    # The command fires the second event itself, and ends the watch when it hears of it.
    again = f"{sys.executable} -m agent event -name=deploy second"
    script = f'read input; echo "$CONSUL_INDEX $input"; case "$input" in *{event["ID"]}*) {again};; *) exit 3;; esac'
    watched = mesh_process("watch", "-type=event", "-name=deploy", script, status=1)
    first, second_id, second = watched.stdout.splitlines()
    assert [json.loads(line.partition(" ")[2])[0]["ID"] for line in (first, second)] == [event["ID"], second_id[10:]]
    assert len(json.loads(second.partition(" ")[2])) == 1
    assert "the command ended with status 3" in watched.stderr


def test_a_node_without_a_coordinate_is_named(mesh: Run) -> None:
    assert "could not find a coordinate for node 'elsewhere'" in mesh("rtt", "elsewhere", status=1).stderr


def test_an_oversized_event_is_rejected_with_a_message(mesh: Run) -> None:
    assert "max size: 300 bytes" in mesh("event", "-name=deploy", "x" * 301, status=1).stderr
    assert "Missing option '-name'" in mesh("event", status=1).stderr


def test_gossip_keys_are_rotated_step_by_step(mesh: Run) -> None:
    new = mesh("keygen").stdout.strip()
    assert "install it first" in mesh("keyring", f"-use={new}", status=1).stderr
    for flag, key in (("-install", new), ("-use", new), ("-remove", _KEY)):
        assert mesh("keyring", f"{flag}={key}").stdout.endswith("gossip encryption key...\n")
    lines = mesh("keyring", "-list").stdout.splitlines()
    assert lines[0] == "==> Gathering installed encryption keys..."
    assert lines[-2:] == ["dc1 (LAN):", f"  {new} [1/1]"]
    assert _KEY not in mesh("keyring", "-list-primary").stdout
    assert "exactly one of" in mesh("keyring", "-list", f"-use={new}", status=1).stderr


_MESH = f"{sys.executable} -m agent"


def test_a_lock_admits_one_holder_and_cleans_up(mesh: Run, mesh_process: Run) -> None:
    inner = f"{_MESH} lock -timeout=1s cli/one true; echo $? $CONSUL_LOCK_HELD"
    assert mesh_process("lock", "cli/one", inner).stdout == "1 true\n"
    assert mesh("kv", "get", "-keys", "cli/one").stdout == ""


def test_a_semaphore_admits_its_limit_of_holders(mesh: Run, mesh_process: Run) -> None:
    third = f"{_MESH} lock -n=2 -timeout=1s cli/two true; echo third $?"
    second = f"{_MESH} lock -n=2 cli/two '{third}'; {_MESH} lock cli/two true"
    result = mesh_process("lock", "-n=2", "-child-exit-code", "cli/two", second, status=2)
    assert result.stdout == "third 1\n"
    assert "cli/two/.lock exists but is not a lock" in result.stderr
    assert mesh("kv", "get", "-keys", "cli/two").stdout == ""


def test_the_child_process_ends_when_the_lock_is_lost(mesh_process: Run) -> None:
    result = mesh_process("lock", "cli/lost", f"{_MESH} kv delete cli/lost/.lock; sleep 600", status=1)
    assert "the lock was lost" in result.stderr


def test_a_command_runs_on_the_nodes_that_allow_it(mesh: Run, mesh_process: Run) -> None:
    # The agent must respond within -wait, and each command ends only after that long. So they wait concurrently.
    run = partial(mesh_process, "exec", "-wait=5s", "-wait-repl=0s")
    with ThreadPoolExecutor(4) as pool:
        failing = pool.submit(run, "echo one; echo two >&2; exit 3", status=2)
        script = pool.submit(run, "-", stdin=f"#!{sys.executable}\nprint(3 + 4)")
        without_shell = pool.submit(run, "-shell=false", "echo", "$HOME")
        nobody = pool.submit(run, "-node=nobody", "true")
    assert failing.result().stdout.splitlines() == [
        "    dev: one",
        "    dev: two",
        "==> dev: finished with exit code 3",
        "1 / 1 node(s) completed / acknowledged",
    ]
    assert "    dev: 7\n" in script.result().stdout
    assert "    dev: $HOME\n" in without_shell.result().stdout
    assert nobody.result().stdout == "0 / 0 node(s) completed / acknowledged\n"
    assert "disable_remote_exec = false" in nobody.result().stderr
    assert not json.loads(mesh("watch", "-type=keyprefix", "-prefix=_rexec").stdout)


def test_a_watch_of_a_missing_key_reports_that_it_is_missing(mesh: Run) -> None:
    assert mesh("watch", "-type=key", "-key=cli/none").stdout == "null\n"
    mesh("kv", "put", "cli/seen", "1")
    assert json.loads(mesh("watch", "-type=key", "-key=cli/seen").stdout)["Value"] == "MQ=="
    assert "-type=service needs -service" in mesh("watch", "-type=service", status=1).stderr
    assert "-type=agent_service needs -service" in mesh("watch", "-type=agent_service", status=1).stderr


def test_exported_keys_are_imported_under_another_prefix(mesh: Run) -> None:
    mesh("kv", "put", "-flags=7", "cli/from/a", "\xfc")
    exported = mesh("kv", "export", "cli/from").stdout
    assert mesh("kv", "import", "-prefix=copy/", "-", stdin=exported).stdout == "Imported: copy/cli/from/a\n"
    assert mesh("kv", "export", "copy/").stdout == exported.replace("cli/from", "copy/cli/from")
    assert "nothing was written" in mesh("kv", "import", '[{"key": 1}]', status=1).stderr


def test_many_keys_and_the_largest_value_are_imported_and_a_bad_one_is_named(mesh: Run) -> None:
    largest, larger = (base64.b64encode(b"x" * size).decode() for size in (512 * 1024, 512 * 1024 + 1))
    rows = [{"key": f"many/{number:03}", "flags": number, "value": "MQ=="} for number in range(130)]
    rows.insert(70, {"key": "many/large", "flags": 0, "value": largest})
    said = mesh("kv", "import", "-", stdin=json.dumps(rows)).stdout
    assert said == "".join(f"Imported: {row['key']}\n" for row in rows)
    assert json.loads(mesh("kv", "export", "many/").stdout) == sorted(rows, key=lambda row: str(row["key"]))
    rows = [{"key": f"some/{number}", "value": value} for number, value in enumerate(("MQ==", larger, "MQ=="))]
    assert "too large" in mesh("kv", "import", "-", stdin=json.dumps(rows), status=1).stderr
    assert mesh("kv", "get", "-keys", "some/").stdout == "some/0\n"


def test_maintenance_is_shown_until_it_ends(mesh: Run) -> None:
    assert mesh("maint", "-enable", "-reason=new disk").stdout == "Node maintenance is now enabled\n"
    assert mesh("maint").stdout == "Node:\n  Name:   dev\n  Reason: new disk\n\n"
    mesh("maint", "-disable")
    assert mesh("maint").stdout == ""


def test_a_service_is_exposed_beside_another(mesh: Run) -> None:
    for service in ("web", "api"):
        mesh("config", "write", "-", stdin=f'kind = "service-defaults" name = "{service}" protocol = "http"')
        mesh("connect", "expose", "-ingress-gateway=gate", f"-service={service}", "-port=8080", "-protocol=http")
    entry = json.loads(mesh("config", "read", "-kind=ingress-gateway", "-name=gate").stdout)
    assert [[one["Name"] for one in listener["Services"]] for listener in entry["Listeners"]] == [["web", "api"]]
    assert mesh("intention", "check", "gate", "web").stdout == "Allowed\n"
    for kind, name in (("ingress-gateway", "gate"), ("service-defaults", "web"), ("service-defaults", "api")):
        mesh("config", "delete", f"-kind={kind}", f"-name={name}")
    for service in ("web", "api"):
        mesh("intention", "delete", "gate", service)


def test_a_debug_archive_has_the_requested_contents(mesh: Run, tmp_path: Path) -> None:
    mesh("debug", "-duration=1s", "-interval=1s", f"-output={tmp_path}/seen")
    with tarfile.open(tmp_path / "seen.tar.gz") as archive:
        names = {Path(name).name for name in archive.getnames()}
    state = {"agent.json", "host.json", "members.json", "raft.json"}
    assert names == {"seen", "index.json", "metrics.json", "consul.log", *state}


@pytest.mark.parametrize(
    ("command", "gone"),
    [
        (("intention", "delete", "nobody", "nothing"), "There was no intention for nobody => nothing"),
        (("config", "delete", "-kind=service-defaults", "-name=none"), "There was no config entry"),
        (("delete", "service-defaults", "none"), "service-defaults none does not exist"),
        (("kv", "delete", "cli/none"), "There was no key at: cli/none"),
        (("kv", "delete", "-recurse", "cli/none/"), "There was no key that begins with: cli/none/"),
    ],
)
def test_a_missing_object_is_not_reported_as_deleted(mesh: Run, command: tuple[str, ...], gone: str) -> None:
    assert mesh(*command).stdout.startswith(gone)


@pytest.mark.parametrize(
    ("command", "next_step"),
    [
        (("intention", "delete", "web"), "specify SOURCE and DESTINATION"),
        (("intention", "delete", "0" * 36), "`mesh intention list`"),
        (("config", "list", "-kind=service-default"), "service-defaults"),
        (("services", "deregister", "-id=none"), "/v1/agent/services"),
        (("services", "deregister", "none"), "-id=none"),
        (("force-leave", "none"), "`mesh members`"),
        (("operator", "raft", "remove-peer", "-id=none"), "`mesh operator raft list-peers`"),
        (("delete", "VirtualService", "none"), "`mesh get`"),
    ],
)
def test_an_unknown_name_gets_a_hint_on_listing_the_valid_ones(
    mesh: Run, command: tuple[str, ...], next_step: str
) -> None:
    assert next_step in mesh(*command, status=1).stderr


def test_force_leave_of_a_live_member_leaves_it_and_prints_a_note(mesh: Run) -> None:
    assert "dev is alive, so it stays a member" in mesh("force-leave", "dev").stderr


def test_a_dry_run_of_a_deletion_deletes_nothing(mesh: Run) -> None:
    route = {"apiVersion": "networking.istio.io/v1", "kind": "VirtualService", "metadata": {"name": "kept"}}
    mesh("apply", "-f", "-", stdin=json.dumps(route | {"spec": {"hosts": ["kept"], "http": []}}))
    mesh("config", "write", "-", stdin='kind = "service-defaults" name = "kept" protocol = "http"')
    for kind in ("service-defaults", "VirtualService"):
        assert mesh("delete", "-dry-run", kind, "kept").stdout == f"{kind} kept deleted (dry run)\n"
        assert mesh("get", kind, "kept").stdout
        assert mesh("delete", kind, "kept").stdout == f"{kind} kept deleted\n"


def test_revoking_a_name_that_no_member_has_succeeds_with_a_note(mesh: Run) -> None:
    assert "no current member is named none" in mesh("tls", "revoke", "none").stderr


@pytest.mark.parametrize(
    "command", [("watch", "-type=nodes", "echo ready"), ("watch", "-type=nodes", "yes ready"), ("monitor",)]
)
def test_a_command_exits_silently_when_its_output_is_closed(address: str, mesh: Run, command: tuple[str, ...]) -> None:
    """Nothing happens any more that it could write of."""
    name, *rest = command
    started = [sys.executable, "-m", "agent", name, f"-http-addr={address}", *rest]
    with subprocess.Popen(started, cwd=_ROOT, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        while command == ("monitor",) and not select.select([process.stdout], [], [], 0.2)[0]:
            mesh("reload")  # it logs that, once somebody listens
        assert process.stdout.readline()
        process.stdout.close()
        assert process.wait(timeout=READY_S) == 128 + signal.SIGPIPE
        assert process.stderr.read() == ""


def test_ctrl_c_ends_a_watch_silently(address: str) -> None:
    command = [sys.executable, "-m", "agent", "watch", "-type=nodes", f"-http-addr={address}", "echo ready"]
    with subprocess.Popen(command, cwd=_ROOT, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "ready\n"
        process.send_signal(signal.SIGINT)
        _, errors = process.communicate(timeout=READY_S)
    assert (process.returncode, errors.strip()) == (0, "")


def test_an_instance_is_registered_from_a_workload_group(mesh: Run, agent: AgentProcess, tmp_path: Path) -> None:
    probe = {"periodSeconds": 2, "httpGet": {"host": agent.address, "port": agent.http, "path": "/v1/status/leader"}}
    template = {"ports": {"http": 8080, "grpc": 3550}, "serviceAccount": "reader", "weight": 3, "network": "dc1"}
    spec = {"metadata": {"labels": {"tier": "a", "app.kubernetes.io/name": "b"}}, "template": template, "probe": probe}
    metadata = {"name": "ratings", "namespace": "shop"}
    group = {"apiVersion": "networking.istio.io/v1", "kind": "WorkloadGroup", "metadata": metadata, "spec": spec}
    file = tmp_path / "group.json"
    file.write_text(json.dumps(group))
    mesh("apply", "-f", str(file))
    mesh("services", "register", "-workload-group=shop/ratings", "-id=ratings-1", "-meta=version=v2")

    def healthy() -> list[dict]:
        return json.loads(agent.get("/v1/health/service/ratings?passing"))

    wait_until(healthy)
    (row,) = healthy()
    service = row["Service"]
    assert service["Meta"] == {"tier": "a", "version": "v2", "namespace": "shop", "service-account": "reader"}
    assert (service["Tags"], service["Weights"]["Passing"]) == (["app.kubernetes.io/name=b"], 3)
    assert [(one["Port"], "Default" in one) for one in service["Ports"]] == [(8080, True), (3550, False)]
    assert "/v1/status/leader" in row["Checks"][-1]["Output"]
    assert "ratings-1-sidecar-proxy" in json.loads(agent.get("/v1/agent/services"))
    mesh("services", "deregister", "-id=ratings-1")

    template["network"] = "east"
    file.write_text(json.dumps(group))
    mesh("apply", "-f", str(file))
    assert "is for the network east" in mesh("services", "register", "-workload-group=shop/ratings", status=1).stderr
    mesh("delete", "-f", str(file))
    assert "shop/ratings" in mesh("services", "register", "-workload-group=shop/ratings", status=1).stderr
