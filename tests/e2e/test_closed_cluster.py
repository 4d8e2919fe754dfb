"""A cluster that is closed from its first minute: machines join it by one command each, and callers need tokens."""

import io
import json
import re
import tarfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import dns.message
import dns.query
import dns.rcode
import pytest
import trio

from agent.cluster.ca.agent_certificate import load_identity
from agent.common.rpc import RpcPool
from agent.common.rpc.calls import CALLS, ApplyCall, ArchiveCall, Call, ReadCall, SignLeafCall
from agent.common.rpc.port_tls import PortTls, Shown
from agent.system.runtime import Runtime
from mesh.ca.agents import new_key
from mesh.ca.leaf import create_csr
from mesh.errors import PermissionDenied
from mesh.model.command import KvSet
from mesh.model.query import GetKv, ReadOptions
from mesh.names import SpiffeId
from tests.e2e.commands import run_mesh
from tests.support.agents.processes import READY_S, AgentProcess, Cluster, wait_until
from tests.support.state.declared_routes import PERMISSIONS

pytestmark = pytest.mark.extended

GOSSIP_KEY = "Z29zc2lwLWtleS10aGF0LWlzLWVhc3ktdG8tZmluZCE="
RECOVERY = "recovery-token-easy-to-find"
CHECK_SECRET = "Bearer of-a-health-check"
DNS_PORT = 8600
SETTINGS = {"autopilot": {"server_stabilization_time": "100ms"}}
UNLIKE = (
    "/v1/agent/metrics/stream",
    "/v1/agent/monitor",
    "/v1/agent/proxy/tap",
    "/v1/mesh/tap",
    "/v1/operator/keyring",
)
PRIVATE_KEY = re.compile(rb"BEGIN [A-Z ]*PRIVATE KEY-----(?:\\n|\n)[\w+/=]+(?:\\n|\n)([\w+/=]+)")


class Closed:
    """The agents of a secured cluster, and the management token."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.agents: list[AgentProcess] = []
        self.token = ""
        self.join_tokens: list[str] = []

    @property
    def servers(self) -> list[AgentProcess]:
        return [agent for agent in self.agents if "-server" in agent.flags]

    @property
    def client(self) -> AgentProcess:
        return next(agent for agent in self.agents if "-server" not in agent.flags)

    def start(self, name: str, *flags: str) -> None:
        agent = AgentProcess(name, self._folder, *flags, f"-dns-port={DNS_PORT}", "-log-level=trace", settings=SETTINGS)
        self.agents.append(agent)
        agent.start()

    def mesh(self, *args: str, on: AgentProcess | None = None) -> str:
        """Run a command with the management token, and return its standard output."""
        return run_mesh(on or self.agents[0], *args, token=self.token).stdout

    def ask(
        self, agent: AgentProcess, method: str, path: str, body: object = None, token: str | None = None
    ) -> tuple[int, str]:
        secret = self.token if token is None else token
        joined = f"{path}{'&' if '?' in path else '?'}token={secret}" if secret else path
        status, said = agent.request(method, joined, None if body is None else json.dumps(body).encode())
        return status, said.decode()

    def made_token(self, **fields: object) -> dict[str, str]:
        status, said = self.ask(self.agents[0], "PUT", "/v1/acl/token", fields)
        assert status == 200, said
        return json.loads(said)

    def private_keys(self) -> set[str]:
        """A line of each: those of the services' authority, of the agents', of machines and of services."""
        backup = io.BytesIO(self.agents[0].get(f"/v1/snapshot?token={self.token}"))
        with tarfile.open(fileobj=backup) as archive:
            texts = [archive.extractfile(name).read() for name in archive.getnames()]
        texts += [path.read_bytes() for agent in self.agents for path in agent.data_dir.rglob("*") if path.is_file()]
        return {found[1].decode() for text in texts for found in PRIVATE_KEY.finditer(text)}

    def secrets(self) -> set[str]:
        """Return the ACL tokens, gossip keys, join tokens and private keys of the cluster."""
        tokens = {row["SecretID"] for row in json.loads(self.ask(self.client, "GET", "/v1/acl/tokens")[1])}
        pools = json.loads(self.ask(self.client, "GET", "/v1/operator/keyring")[1])
        keys = {key for pool in pools for key in pool["Keys"]}
        joins = {re.search(r"\.([0-9a-f]{32})@", token)[1] for token in self.join_tokens}
        private = self.private_keys()
        assert (len(private) > 6, bool(keys), self.token in tokens) == (True, True, True)
        return tokens - {"anonymous"} | keys | joins | private | {GOSSIP_KEY}

    def self_reports(self) -> dict[str, str]:
        """Return each agent's log and what its API reports about it, by source."""
        texts = {agent.name: agent.log.read_text() for agent in self.agents}
        for agent in self.agents:
            for path in ("self", "metrics", "metrics?format=prometheus", "host", "members", "version"):
                texts[f"{agent.name} {path}"] = self.ask(agent, "GET", f"/v1/agent/{path}")[1]
        return texts

    def leader(self) -> AgentProcess:
        return Cluster(self.servers, [self.client]).leader()


def assert_no_secret(texts: dict[str, str], secrets: set[str]) -> None:
    found = [
        (where, text[max(0, at - 80) : at + 8])
        for where, text in texts.items()
        for one in secrets
        if (at := text.find(one)) >= 0
    ]
    assert not found, found[:5]


@contextmanager
def secured(folder: Path, **roles: str) -> Iterator[Closed]:
    """Start and secure the server s1, then add an agent of each name and role with a join token."""
    made = Closed(folder)
    try:
        made.start("s1", "-server", "-bootstrap-expect=1", f"-encrypt={GOSSIP_KEY}")
        made.agents[0].wait_ready()
        wait_until(lambda: "certified" in made.mesh("tls", "status"), why=lambda: made.mesh("tls", "status"))
        made.token = made.mesh("secure").strip()
        made.mesh("acl", "mode", "deny")
        for name, role in roles.items():
            made.join_tokens.append(made.mesh("join-token", "create", f"-role={role}").strip())
            made.start(name, *(["-server"] if role == "server" else []), f"-join-token={made.join_tokens[-1]}")
        for agent in made.agents:
            wait_until(agent.leader, why=agent.log.read_text)
        wait_until(lambda: made.mesh("tls", "status").count(" certified ") == len(made.agents))
        wait_until(lambda: made.mesh("operator", "raft", "list-peers").count("true") == len(made.servers))
        yield made
    finally:
        for agent in made.agents:
            agent.kill()
            agent.kill_workers()


@pytest.fixture(scope="module")
def closed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Closed]:
    """Three servers and two clients. At the end, nothing that any test did may have revealed a secret."""
    with secured(tmp_path_factory.mktemp("closed"), s2="server", s3="server", c1="client", c2="client") as made:
        yield made
        assert_no_secret(made.self_reports(), made.secrets())


@pytest.fixture
def disposable(tmp_path: Path) -> Iterator[Closed]:
    """A server and a client for one test."""
    with secured(tmp_path, c1="client") as made:
        yield made


def test_each_machine_joins_with_one_command(closed: Closed):
    def speaks() -> dict[str, str]:
        report = json.loads(closed.ask(closed.client, "GET", "/v1/operator/tls")[1])
        assert report["Required"]
        return {row["Node"]: row["Speaks"] for row in report["Members"]}

    wait_until(
        lambda: speaks() == dict.fromkeys(("s1", "s2", "s3", "c1", "c2"), "certified"), why=lambda: str(speaks())
    )
    wait_until(lambda: closed.mesh("operator", "raft", "list-peers").count("true") == 3)
    for agent in closed.agents:
        assert closed.ask(agent, "GET", "/v1/kv/a", token="")[0] == 403
        assert closed.ask(agent, "PUT", "/v1/kv/a", "x")[0] == 200


def test_acls_are_bootstrapped_once_unless_the_leader_has_a_reset_file(closed: Closed):
    status, said = closed.ask(closed.client, "PUT", "/v1/acl/bootstrap", token="")
    assert (status, "reset index: " in said) == (403, True), said
    number = said.partition("reset index: ")[2].partition(")")[0]
    (closed.leader().data_dir / "acl-bootstrap-reset").write_text(number)
    status, said = closed.ask(closed.client, "PUT", "/v1/acl/bootstrap", token="")
    assert status == 200, said
    for secret in (json.loads(said)["SecretID"], closed.token):
        assert closed.ask(closed.client, "GET", "/v1/acl/tokens", token=secret)[0] == 200
    assert closed.ask(closed.client, "PUT", "/v1/acl/bootstrap", token="")[0] == 403


def test_a_new_token_works_immediately_on_every_agent(closed: Closed):
    assert closed.ask(closed.client, "PUT", "/v1/kv/a", "x")[0] == 200
    policy = json.loads(
        closed.ask(closed.client, "PUT", "/v1/acl/policy", {"Name": "a", "Rules": 'key "a" {policy="read"}'})[1]
    )
    for _ in range(20):
        secret = closed.made_token(Policies=[{"ID": policy["ID"]}])["SecretID"]
        told = {agent.name: closed.ask(agent, "GET", "/v1/kv/a", token=secret) for agent in closed.agents}
        assert {status for status, _ in told.values()} == {200}, told


def test_dns_uses_the_agents_token(closed: Closed):
    client = closed.client

    def answer() -> tuple[int, int]:
        question = dns.message.make_query("s1.node.consul", "A")
        said = dns.query.udp(question, client.address, port=DNS_PORT, timeout=30)
        return said.rcode(), len(said.answer)

    assert answer() == (dns.rcode.NOERROR, 1)  # loopback needs none
    closed.mesh("acl", "set-agent-token", "dns", "anonymous", on=client)
    assert answer() == (dns.rcode.NXDOMAIN, 0)
    secret = closed.made_token(TemplatedPolicies=[{"TemplateName": "builtin/dns"}])["SecretID"]
    closed.mesh("acl", "set-agent-token", "dns", secret, on=client)
    assert answer() == (dns.rcode.NOERROR, 1)
    closed.mesh("acl", "set-agent-token", "dns", "nobody-has-this", on=client)
    assert answer() == (dns.rcode.SERVFAIL, 0)
    closed.mesh("acl", "set-agent-token", "dns", "", on=client)


async def test_a_client_gains_no_access_by_calling_servers_directly(closed: Closed):
    """As whoever has become root there may, with the machine's own certificate."""
    saved = load_identity(closed.client.data_dir)
    runtime = Runtime()
    port = PortTls(
        Shown(saved.chain_pem, saved.key_pem, is_certified=True),
        saved.trust,
        datacenter="dc1",
        unix_time_s=runtime.unix_time_s,
        find=lambda _: None,
    )
    identity = SpiffeId(f"{saved.trust.cluster_id}.consul", ("ns", "default", "dc", "dc1", "svc", "db"))
    wanted: tuple[Call[object], ...] = (
        ReadCall(GetKv("a"), ReadOptions()),
        ApplyCall(KvSet("a")),
        SignLeafCall(create_csr(new_key(), identity)),
        ArchiveCall(),
    )
    pool = RpcPool(runtime.random_source("test"), tls=port)
    async with trio.open_nursery() as nursery:
        await nursery.start(pool.run)
        for call in wanted:
            for server in closed.servers:
                with pytest.raises(PermissionDenied):
                    await pool.call((server.address, server.rpc), CALLS.encode(call), timeout_s=30)
        nursery.cancel_scope.cancel()


def test_agent_self_descriptions_contain_no_secret(closed: Closed, tmp_path: Path):
    """Neither after a registration with secrets, nor after requests with common mistakes."""
    client, given = closed.client, closed.made_token(ServiceIdentities=[{"ServiceName": "web"}])["SecretID"]
    bearer = "eyJhbGciOiJub25lIn0.eyJzdWIiOiJhbm4ifQ.c2lnbmF0dXJl"
    check = {"HTTP": f"http://{client.address}:1/", "Interval": "1s", "Header": {"Authorization": [CHECK_SECRET]}}
    web = {"Name": "web", "Port": 80, "Token": given, "Check": check, "Connect": {"SidecarService": {}}}
    assert closed.ask(client, "PUT", "/v1/agent/service/register", web)[0] == 200
    query = closed.ask(client, "POST", "/v1/query", {"Name": "q", "Service": {"Service": "web"}, "Token": given})[1]
    closed.ask(client, "GET", "/v1/agent/connect/ca/leaf/web", token=given)
    refused = [
        closed.ask(client, *asked)
        for asked in (
            ("GET", "/v1/nowhere"),
            ("GET", "/v1/kv/a?index=x"),
            ("PUT", "/v1/acl/token", {"SecretID": given}),
            ("PUT", "/v1/acl/token", {"SecretID": given, "Nope": 1}),
            ("PUT", "/v1/acl/token", [given]),
            ("GET", f"/v1/acl/token/{given}"),
            ("DELETE", f"/v1/acl/token/{given}"),
            ("PUT", "/v1/agent/token/nope", {"Token": given}),
            ("PUT", "/v1/agent/token/default", given),
            ("PUT", "/v1/agent/service/register", {"Name": "a b\n", "Token": given, "Nope": given}),
            ("POST", "/v1/acl/login", {"AuthMethod": "nope", "BearerToken": bearer}),
            ("POST", "/v1/operator/keyring", {"Key": GOSSIP_KEY[:-2]}),
            ("PUT", f"/v1/query/{json.loads(query)['ID']}", {"Name": 1, "Token": given}),
            ("PUT", "/v1/txn", [{"KV": {"Verb": given}}]),
        )
    ]
    assert all(status >= 400 for status, _ in refused), refused
    stranger = AgentProcess("late", tmp_path, f"-join-token={closed.join_tokens[0]}")
    stranger.start()
    assert stranger.running.wait(READY_S) == 1  # it was for one machine

    secrets = closed.secrets() | {CHECK_SECRET, bearer}
    said = closed.self_reports() | {stranger.name: stranger.log.read_text()}
    said |= {f"{status} {text[:40]}": text for status, text in refused}
    reader = closed.made_token(Policies=[{"Name": "builtin/global-read-only"}])
    paths = [path for method, path in PERMISSIONS if method == "GET" and ":" not in path and path not in UNLIKE]
    for path in (*paths, "/v1/agent/service/web", "/v1/health/service/web", "/v1/query/q", "/v1/acl/auth-methods"):
        text = closed.ask(client, "GET", path, token=reader["SecretID"])[1]
        said[f"read-only {path}"] = text.replace(reader["SecretID"], "")
    closed.mesh("debug", "-duration=1s", "-interval=1s", f"-output={tmp_path / 'debug'}", on=client)
    with tarfile.open(tmp_path / "debug.tar.gz") as archive:
        for member in filter(tarfile.TarInfo.isfile, archive):
            said[member.name] = archive.extractfile(member).read().decode()
    assert_no_secret(said, secrets)


def test_without_servers_cached_tokens_keep_working(disposable: Closed):
    client, ask = disposable.client, disposable.ask
    known = disposable.made_token(ServiceIdentities=[{"ServiceName": "web"}])["SecretID"]
    assert ask(client, "PUT", "/v1/agent/service/register", {"Name": "web", "Port": 80})[0] == 200
    assert ask(client, "GET", "/v1/agent/service/web", token=known)[0] == 200
    disposable.mesh("acl", "set-agent-token", "recovery", RECOVERY, on=client)
    for server in disposable.servers:
        server.kill()
    assert ask(client, "GET", "/v1/agent/service/web", token=known)[0] == 200
    assert ask(client, "GET", "/v1/agent/service/web", token="nobody-has-this")[0] == 500
    assert ask(client, "GET", "/v1/agent/service/web", token="")[0] == 403
    assert ask(client, "GET", "/v1/agent/self", token=RECOVERY)[0] == 200
    assert ask(client, "GET", "/v1/agent/self", token=known)[0] == 403
