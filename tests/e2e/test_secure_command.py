"""`mesh secure` from every starting point, and hosts that join the result with a join token."""

import gzip
import json
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

import dns.exception
import dns.message
import dns.query
import pytest

from mesh.ca import agents
from mesh.state.backups.encryption import MAGIC
from tests.e2e.commands import run_mesh
from tests.support.agents.processes import AgentProcess, wait_until

pytestmark = pytest.mark.extended

DNS_PORT = 8600
GOSSIP_KEY = "pUqJrVyVRj5jsiYEkM/tFQ=="
Start = Callable[..., AgentProcess]


def read(agent: AgentProcess, path: str, token: str = ""):
    return json.loads(agent.get(f"{path}?token={token}") or "null")


def members(agent: AgentProcess, token: str = "") -> dict[str, tuple[str, str]]:
    rows = (read(agent, "/v1/operator/tls", token) or {"Members": []})["Members"]
    return {row["Node"]: (row["Status"], row["Speaks"]) for row in rows}


def root_id(agent: AgentProcess) -> str:
    return read(agent, "/v1/connect/ca/roots")["ActiveRootID"]


def resolves(agent: AgentProcess, name: str) -> bool:
    query = dns.message.make_query(name, "A")
    with suppress(OSError, dns.exception.Timeout):
        return bool(dns.query.udp(query, agent.address, timeout=1, port=DNS_PORT).answer)
    return False


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    started: list[AgentProcess] = []

    def start_agent(name: str, *flags: str, settings=None) -> AgentProcess:
        agent = AgentProcess(name, tmp_path, *flags, settings=settings)
        started.append(agent)
        agent.start()
        wait_until(
            lambda: "obtained a new certificate" in agent.log.read_text() or "has joined" in agent.log.read_text()
        )
        wait_until(lambda: read(agent, "/v1/connect/ca/roots"), why=agent.log.read_text)
        return agent

    yield start_agent
    for agent in started:
        agent.kill()


def test_a_cluster_without_a_gossip_key_is_secured_and_a_second_run_changes_nothing(start: Start):
    server = start("s1", "-dev")
    first = run_mesh(server, "secure")
    (token,) = first.stdout.split()
    assert "NOT enforced" in first.stderr.splitlines()[-1]
    assert "`mesh acl mode deny`" in first.stderr.splitlines()[-1]
    shown = run_mesh(server, "tls", "status").stdout
    assert "NOT enforced" in shown
    assert "closed" not in shown.lower()
    root = root_id(server)
    assert run_mesh(server, "secure").stdout == ""
    assert "needs the management token" in run_mesh(server, "secure", "-enforce", status=1).stderr
    assert "ACLs are enforced" in run_mesh(server, "secure", "-enforce", token=token).stderr
    assert "Nothing was changed" in run_mesh(server, "secure", status=1).stderr
    run_mesh(server, "secure", token=token)
    assert read(server, "/v1/acl/mode") == {"Mode": "deny", "DefaultPolicy": "deny"}
    assert root_id(server) == root


def test_a_cluster_that_enforces_acls_but_has_no_token_yet_is_secured(start: Start):
    acl = {"enabled": True, "default_policy": "deny"}
    server = start("s1", "-dev", f"-encrypt={GOSSIP_KEY}", settings={"acl": acl})
    root = root_id(server)
    done = run_mesh(server, "secure")
    token = done.stdout.strip()
    (key,) = {key for pool in read(server, "/v1/operator/keyring", token) for key in pool["Keys"]}
    assert key != GOSSIP_KEY
    assert key not in done.output
    assert root_id(server) != root
    assert read(server, "/v1/operator/tls", token)["ServersByToken"]


def test_a_half_finished_run_is_completed_and_an_operators_root_is_kept(start: Start):
    server = start("s1", "-dev", settings={"open_admission": True})  # without a gossip key
    server.put("/v1/operator/tls", {"Required": True, "ServersByToken": True})
    own_key = {"PrivateKey": agents.key_pem(agents.new_key())}
    server.put("/v1/connect/ca/configuration", {"Provider": "consul", "Config": own_key})
    root = root_id(server)
    token = run_mesh(server, "secure", "-enforce").stdout.strip()
    assert server.request("GET", "/v1/kv/a")[0] == 403
    assert "no secret to renew" in run_mesh(server, "tls", "renew-secrets", token=token, status=1).stderr
    assert root_id(server) == root


def test_nothing_changes_while_an_agent_would_miss_the_new_gossip_key(start: Start):
    server = start("s1", "-dev", f"-encrypt={GOSSIP_KEY}")
    client = start("c1", f"-encrypt={GOSSIP_KEY}", f"-retry-join={server.gossip_address}")
    wait_until(lambda: members(server).get("c1") == ("alive", "certified"))
    client.kill()
    root = root_id(server)
    for command in (("secure",), ("tls", "renew-secrets")):
        assert "Nothing was changed" in run_mesh(server, *command, status=1).stderr
    assert (root_id(server), read(server, "/v1/acl/mode")["Mode"]) == (root, "off")
    assert read(server, "/v1/operator/tls")["AdmitsByAddress"]


@pytest.mark.parametrize(
    "commands",
    [
        ["secure -enforce"],
        ["secure", "acl mode deny", "acl host-tokens enable"],
        ["secure", "acl host-tokens enable", "secure -enforce"],
    ],
    ids=", ".join,
)
def test_a_host_keeps_its_services_and_dns_through_a_shutdown(start: Start, commands: list[str]):
    server = start("s1", "-dev")
    client = start("c1", f"-retry-join={server.gossip_address}", f"-dns-port={DNS_PORT}")
    client.put("/v1/agent/service/register", {"Name": "ledger", "Port": 9001})
    wait_until(
        lambda: members(server).get("c1") == ("alive", "certified") and read(server, "/v1/catalog/service/ledger")
    )
    token = ""
    for command in commands:
        done = run_mesh(server, *command.split(), token=token)
        token = token or done.stdout.strip()
        assert "DNS lookups" not in done.stderr
    client.leave()
    wait_until(lambda: not read(server, "/v1/catalog/service/ledger", token))
    client.start()
    wait_until(lambda: resolves(client, "ledger.service.consul"), why=client.log.read_text)
    assert client.request("PUT", "/v1/agent/service/register", b'{"Name": "ledger"}')[0] == 403


def test_enforcing_lists_what_callers_need_and_none_of_meshs_own_probes(start: Start):
    server = start("s1", "-dev")
    client, gone = (start(name, f"-retry-join={server.gossip_address}") for name in ("c1", "gone"))
    client.put("/v1/agent/service/register", {"Name": "ledger", "Port": 9001})
    wait_until(lambda: [*members(server).values()] == [("alive", "certified")] * 3)
    gone.leave()
    wait_until(lambda: members(server)["gone"][0] == "left")
    first = run_mesh(server, "secure")
    assert "Securing the cluster cuts:\n  joining without a join token" in first.stderr
    token = first.stdout.strip()
    wait_until(lambda: read(client, "/v1/internal/host-token-file"))

    assert "cuts" not in run_mesh(client, "secure").stderr
    run_mesh(client, "acl", "token", "list", status=1)
    client.request("POST", "/v1/internal/acl/authorize", b'[{"Resource": "operator", "Access": "write"}]')
    run_mesh(client, "intention", "create", "web", "ledger")
    run_mesh(client, "kv", "put", "color", "blue")
    suggest = partial(run_mesh, server, "acl", "suggest", "anonymous", token=token)
    wait_until(lambda: any(use["Name"] == "color" for use in read(server, "/v1/acl/usage", token)["Uses"]))
    assert re.findall(r"^\w.*", suggest().stdout, re.MULTILINE) == ['service "ledger" {', 'key "color" {']

    run_mesh(server, "acl", "grant", "anonymous", "key:write", "color", token=token)
    listed = run_mesh(server, "acl", "mode", "deny", token=token).stderr
    assert "Enforcing ACLs cuts:\n  requests without a token: intention:write ledger; see" in listed
    assert "as at an application's restart: ledger." in listed
    assert "first start gone" in listed
    assert "cuts" not in run_mesh(server, "acl", "mode", "deny", token=token).stderr


def test_bootstrap_secure_enforces_acls_and_intentions_only_in_a_new_cluster(tmp_path: Path):
    new, old = AgentProcess("new", tmp_path, "-server"), AgentProcess("old", tmp_path, "-server", "-bootstrap")
    try:
        old.start()
        old.wait_ready()
        wait_until(lambda: read(old, "/v1/operator/tls")["HasCA"])
        old.kill()
        for server in (new, old):
            server.flags = ("-server", "-bootstrap-secure")
            server.start()
        token = Path(wait_until(lambda: read(new, "/v1/internal/host-token-file"))).read_text().strip()
        assert new.request("PUT", "/v1/kv/a", b"")[0] == 403
        assert run_mesh(new, "intention", "check", "a", "b", token=token, status=1).stdout == "Denied\n"
        old.wait_ready()
        assert run_mesh(old, "intention", "check", "a", "b").stdout == "Allowed\n"
        assert read(old, "/v1/acl/mode")["Mode"] == "off"
    finally:
        new.kill()
        old.kill()


def test_a_host_with_only_a_join_token_rejoins_after_a_restart(start: Start):
    server = start("s1", "-dev", f"-encrypt={GOSSIP_KEY}")
    token = run_mesh(server, "secure", "-enforce").stdout.strip()
    client = start("c1", f"-join-token={run_mesh(server, 'join-token', 'create', token=token).stdout.strip()}")
    client.leave()
    wait_until(lambda: members(server, token)["c1"][0] == "left")
    client.flags = ()
    client.start()
    wait_until(lambda: members(server, token)["c1"][0] == "alive", why=client.log.read_text)

    assert "Node must be set" in run_mesh(server, "join-token", "create", "-replace", token=token, status=1).stderr
    run_mesh(server, "join-token", "create", "-replace", "-node=c1", token=token)
    assert run_mesh(server, "join-token", "list", token=token).stdout.split()[-1] == "yes"


def test_a_client_that_cannot_check_a_token_does_not_advise_the_command_that_failed(tmp_path: Path):
    client = AgentProcess("c1", tmp_path)
    client.data_dir.mkdir()
    (client.data_dir / "acl-mode.json").write_text('{"Mode": "deny"}')
    client.start()
    try:
        wait_until(lambda: client.get("/v1/agent/version"), why=client.log.read_text)
        advice = run_mesh(client, "join", "127.0.0.1:1", token="a secret", status=1).stderr
    finally:
        client.kill()
    assert "-retry-join" in advice
    assert "mesh join" not in advice


def test_a_saved_snapshot_is_encrypted_and_its_restore_keeps_a_replaced_management_token(start: Start, tmp_path: Path):
    server, file = start("s1", "-dev"), tmp_path / "backup"
    leaked = run_mesh(server, "secure", "-enforce").stdout.strip()
    assert "in clear text" in run_mesh(server, "snapshot", "save", str(file), token=leaked).stderr
    run_mesh(server, "snapshot", "key", "-create", token=leaked)
    run_mesh(server, "snapshot", "save", "-unencrypted", str(file), token=leaked)
    assert leaked.encode() in gzip.decompress(file.read_bytes())
    assert run_mesh(server, "snapshot", "save", str(file), token=leaked).stdout.startswith("Saved and verified")
    assert file.read_bytes().startswith(MAGIC)

    create = ("acl", "token", "create", "-policy-name=global-management", "-format=json")
    new = json.loads(run_mesh(server, *create, token=leaked).stdout)
    accessor = json.loads(run_mesh(server, "acl", "token", "read", "-self", "-format=json", token=leaked).stdout)[
        "AccessorID"
    ]
    mesh = partial(run_mesh, server, token=new["SecretID"])
    mesh("acl", "token", "delete", f"-accessor-id={accessor}")
    mesh("intention", "create", "-deny", "web", "db")

    preview = mesh("snapshot", "restore", str(file), "-dry-run").stderr
    assert "web => db (deny) no longer applies" in preview
    assert f"not restored:\n  ACL token {accessor}" in preview
    assert f"still in effect:\n  ACL token {new['AccessorID']}" in preview
    mesh("intention", "get", "web", "db")
    assert mesh("snapshot", "restore", str(file)).stderr == preview
    mesh("intention", "get", "web", "db", status=1)
    run_mesh(server, "acl", "token", "list", token=leaked, status=1)
    assert f"brings back:\n  ACL token {accessor}" in mesh("snapshot", "restore", "-revert-access", str(file)).stderr
    for token in (leaked, new["SecretID"]):
        run_mesh(server, "acl", "token", "list", token=token)


def test_a_restore_names_an_unknown_datacenter_and_reports_an_adopted_acl_mode(start: Start, tmp_path: Path):
    old, new = start("old", "-dev"), start("new", "-dev")
    assert b"No path to datacenter" in new.request("PUT", "/v1/snapshot?dc=nowhere", b"")[1]
    token, file = run_mesh(old, "secure", "-enforce").stdout.strip(), str(tmp_path / "backup")
    run_mesh(old, "snapshot", "save", file, token=token)
    assert "ACLs are enforced" in run_mesh(new, "snapshot", "restore", file).stderr
    run_mesh(new, "acl", "mode", "warn", token=token)
    assert run_mesh(new, "snapshot", "restore", file, token=token).stderr == "The restore brings back no access.\n"
    assert read(new, "/v1/acl/mode")["Mode"] == "warn"
