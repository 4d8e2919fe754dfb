"""Whole agents on a simulated clock: lookups outlive the servers."""

import json
import signal
from contextlib import nullcontext
from datetime import datetime, timedelta
from functools import partial
from itertools import batched
from urllib.parse import quote

import dns.message
import httpx
import pytest
import trio

from agent.app import run_agent
from agent.cluster.state.backends.remote import RemoteBackend
from agent.cluster.state.last_known import FILE, PATIENCE_S
from agent.common.config import AgentConfig
from agent.common.config.acl import Acl, AclTokens
from agent.common.config.values import Ports
from agent.system.cluster_time import ClusterTime
from agent.system.journal import Journal
from mesh.ca.settings import OUTAGE_TOLERANCE_S
from mesh.diagnosis.checks.lookup_cache import check_lookup_cache
from mesh.dns.settings import DnsSettings
from mesh.wire import encode
from tests.support.host.loopback import free_ports
from tests.support.state.state_backend import WallClock

pytestmark = [pytest.mark.slow, pytest.mark.extended]

ROOT = "00000000-0000-0000-0000-00000000000a"
DB = "/v1/health/service/db"
READ_ALL = 'service_prefix "" { policy = "write" }\nnode_prefix "" { policy = "read" }'
SERVFAIL = 2


class Agent:
    def __init__(self, world, name, **settings):
        self._world, self.folder = world, world.folder / name
        http, serf, rpc, self._dns = free_ports(4)
        self.gossip, self.url = f"127.0.0.1:{serf}", f"http://127.0.0.1:{http}"
        ports = Ports(http=http, serf_lan=serf, serf_wan=-1, server=rpc, dns=self._dns)
        address = {"bind_address": "127.0.0.1", "advertise_address": "127.0.0.1", "leave_on_terminate": False}
        self.settings = {"node_name": name, "data_dir": str(self.folder), "ports": ports, **address, **settings}

    async def start(self):
        self._signals, signals = trio.open_memory_channel(1)
        self._scope, self._ended = trio.CancelScope(), trio.Event()

        def load():
            return AgentConfig(**self.settings)

        async def run():
            with self._scope:
                await run_agent(load(), self._world.clock, load_again=load, signals=lambda _: nullcontext(signals))
            self._ended.set()

        self._world.nursery.start_soon(run)
        await trio.sleep(0.5)

    async def stop(self, *, is_clean=False):
        self._signals.send_nowait(signal.SIGTERM) if is_clean else self._scope.cancel()
        await self._ended.wait()

    async def restart(self, *, is_clean=True):
        await self.stop(is_clean=is_clean)
        await self.start()

    async def get(self, path, token=None, **headers):
        token = self._world.token if token is None else token
        return await self._world.http.get(self.url + path, headers={"X-Consul-Token": token, **headers})

    async def put(self, path, body=None, token=ROOT, method="PUT"):
        response = await self._world.http.request(method, self.url + path, json=body, headers={"X-Consul-Token": token})
        assert response.status_code == 200, response.text
        return json.loads(response.content or "null")

    async def register(self, service_id, *tags):
        body = {"Name": "db", "ID": service_id, "Port": 1, "Tags": tags, "Check": {"TTL": "9999h", "Status": "passing"}}
        await self.put("/v1/agent/service/register", body, self._world.token)

    async def resolve(self, name):
        """Return the number of records, or None for SERVFAIL."""
        with trio.socket.socket(type=trio.socket.SOCK_DGRAM) as sock:
            await sock.sendto(dns.message.make_query(f"{name}.consul", "SRV").to_wire(), ("127.0.0.1", self._dns))
            response = dns.message.from_wire(await sock.recv(1500))
        return None if response.rcode() == SERVFAIL else sum(map(len, response.answer))


class World:
    """A server, a client with the instance `own`, and an external node with the instance `primary`."""

    def __init__(self, nursery, folder, http):
        self.nursery, self.folder, self.http, self.clock = nursery, folder, http, WallClock(1.8e9 - trio.current_time())
        self.token = ""

    async def start(self, *, has_acls=True, down_policy="extend-cache", **dns_settings):
        acl = Acl(enabled=True, default_policy="deny", tokens=AclTokens(initial_management=ROOT)) if has_acls else Acl()
        self.server = Agent(self, "server", server=True, bootstrap_expect=1, acl=acl)
        await self.server.start()
        await trio.sleep(5)
        self.token = await self.new_token(READ_ALL) if has_acls else ""
        self.client = await self.add_client("client", down_policy, **dns_settings)
        await self.client.register("own")
        await self.set_primary("10.0.0.1")
        return self.client

    async def add_client(self, name, down_policy="extend-cache", **dns_settings):
        acl = Acl(down_policy=down_policy, tokens=AclTokens(dns=self.token))
        settings = DnsSettings(**dns_settings)
        client = Agent(self, name, start_join=(self.server.gossip,), acl=acl, dns=settings)
        await client.start()
        client.settings |= {"start_join": (), "retry_join": (self.server.gossip,)}
        await trio.sleep(3)
        return client

    async def add_server(self, name):
        acl = Acl(enabled=True, default_policy="deny")
        server = Agent(self, name, server=True, retry_join=(self.server.gossip,), acl=acl)
        await server.start()
        await trio.sleep(3)
        (waiting,) = (await self.server.get("/v1/operator/tls", ROOT)).json()["Waiting"]
        await self.server.put("/v1/operator/tls/approve", {"Node": name, "Role": "server", "Key": waiting["Key"]})
        await trio.sleep(40)
        return server

    async def set_primary(self, address):
        service = {"Service": "db", "ID": "primary", "Port": 2, "Tags": ["primary"]}
        await self.server.put("/v1/catalog/register", {"Node": "external", "Address": address, "Service": service})

    async def new_token(self, rules, **fields):
        policy = await self.server.put("/v1/acl/policy", {"Name": self.clock.new_uuid(), "Rules": rules})
        token = await self.server.put("/v1/acl/token", {"Policies": [{"ID": policy["ID"]}], **fields})
        self.accessor = token["AccessorID"]
        return token["SecretID"]

    async def lose_server(self, for_s=10):
        await trio.sleep(3)
        await self.server.stop()
        await trio.sleep(for_s)


@pytest.fixture
async def world(nursery, tmp_path, monkeypatch):
    monkeypatch.setattr(ClusterTime.__init__, "__defaults__", (trio.current_time,))  # instead of the host's uptime
    async with httpx.AsyncClient(timeout=None, verify=False, limits=httpx.Limits(max_keepalive_connections=0)) as http:
        yield World(nursery, tmp_path, http)


def limit_cache(monkeypatch, count):
    """Make room for this many small results."""
    monkeypatch.setattr("mesh.discovery.results.RESULT_BYTES", 1 << 20)
    monkeypatch.setattr("agent.cluster.state.last_known.capacity_bytes", lambda _: (count << 20) + 100_000)


def ids(response):
    assert response.status_code == 200, response.text
    return [row["Service"]["ID"] for row in response.json()]


def index(response):
    return int(response.headers["X-Consul-Index"])


async def promptly(lookup):
    with trio.fail_after(PATIENCE_S + 0.5):
        return await lookup


@pytest.mark.parametrize("has_acls", [True, False])
async def test_lookups_are_answered_promptly_and_marked_also_after_a_restart(autojump_clock, world, caplog, has_acls):
    client = await world.start(has_acls=has_acls)
    fresh = await client.get(DB)
    assert "X-Cache" not in fresh.headers
    for path in ("/v1/catalog/services", "/v1/health/connect/db"):
        await client.get(path)
    await world.lose_server(0)
    for is_clean in (None, True, False):
        if is_clean is not None:
            await client.restart(is_clean=is_clean)
        assert ids(await promptly(client.get("/v1/health/connect/db?index=1"))) == []
        cached = await promptly(client.get(DB + "?passing"))
        assert ids(cached) == ["own", "primary"]
        assert (cached.headers["X-Cache"], cached.headers["X-Consul-KnownLeader"]) == ("HIT", "false")
        consistency = [response.headers["X-Consul-Effective-Consistency"] for response in (fresh, cached)]
        assert consistency == ["leader", "stale"]
        assert int(cached.headers["Age"]) == pytest.approx(int(cached.headers["X-Consul-LastContact"]) / 1000, abs=1)
        assert index(cached) >= index(fresh)
        assert await promptly(client.resolve("db.service")) == 2
        assert len((await promptly(client.get("/v1/catalog/service/DB"))).json()) == 2
        assert "db" in (await promptly(client.get("/v1/catalog/services"))).json()
        assert (await promptly(client.get("/v1/status/leader"))).json() == ""
        assert "no server responds" in caplog.text
        await trio.sleep(5)
    if not has_acls:
        await client.get(DB)
        await trio.sleep(10)  # the metrics are those of the last interval
        metrics = (await client.get("/v1/agent/metrics")).json()
        rows = {row["Name"].partition("discovery.")[2]: row for row in (*metrics["Counters"], *metrics["Gauges"])}
        assert (rows["cached"]["Sum"] > 0, rows["age_seconds"]["Value"] > 10) == (True, True)


async def test_a_client_and_a_server_answer_while_there_is_no_leader(autojump_clock, world):
    client = await world.start()
    survivor = await world.add_server("survivor")
    assert len((await client.get("/v1/status/peers")).json()) == 2
    for agent in (client, survivor):
        await agent.get(DB)
    await world.lose_server(0)
    for _ in range(10):
        for agent in (client, survivor):
            assert ids(await promptly(agent.get(DB))) == ["own", "primary"]
        await trio.sleep(8)
    assert (await client.get(DB + "?tag=primary")).status_code == 500
    assert ids(await client.get(DB + "?tag=primary&stale")) == ["primary"]  # from the survivor, as without the cache
    assert ids(await client.get("/v1/health/service/never?stale")) == []


@pytest.mark.parametrize("has_acls", [True, False])
async def test_a_lookup_that_nothing_can_answer_fails_immediately_unless_it_blocks(autojump_clock, world, has_acls):
    client = await world.start(has_acls=has_acls)
    await client.get(DB)
    await client.resolve("db.service")
    await world.lose_server(70)
    with trio.fail_after(0.5):
        for path in ("/v1/health/service/never", "/v1/health/service/never?cached", DB + "?consistent"):
            response = await client.get(path)
            assert (response.status_code, response.text) == (500, "No known Consul servers")
        assert "tag_cache_max_age" in (await client.get(DB + "?tag=primary")).text
        assert [await client.resolve(name) for name in ("never.service", "primary.db.service")] == [None, None]
    began = trio.current_time()
    assert (await client.get("/v1/health/service/never?index=1&wait=1m")).status_code == 500
    assert trio.current_time() - began > PATIENCE_S
    await world.server.start()
    await trio.sleep(90)
    assert ids(await client.get("/v1/health/service/never")) == []


async def test_a_plain_cluster_issues_certificates_that_outlast_an_outage_of_14_days(autojump_clock, world):
    client = await world.start(has_acls=False)
    for agent in (client, world.server):
        leaf = (await agent.get("/v1/agent/connect/ca/leaf/db")).json()
        assert datetime.fromisoformat(leaf["ValidBefore"]) - datetime.fromisoformat(leaf["ValidAfter"]) > timedelta(17)


async def test_reads_that_need_a_server_still_fail(autojump_clock, world):
    client = await world.start(has_acls=False)
    await client.put("/v1/kv/key")
    paths = (DB + "?consistent", DB + "?max_stale=5s", "/v1/kv/key", "/v1/session/list")
    for path in paths:
        (await client.get(path)).raise_for_status()
    await world.lose_server()
    for path in (*paths, "/v1/health/service/other"):
        assert (await client.get(path)).status_code == 500, path
    for control, status in (("must-revalidate", 500), ("max-age=5", 500), ("max-age=0, stale-if-error=999", 200)):
        assert (await client.get(DB, **{"Cache-Control": control})).status_code == status
    assert (await client.get("/v1/status/leader", **{"Cache-Control": "must-revalidate"})).status_code == 500
    await client.stop()
    world.clock.jump_s = OUTAGE_TOLERANCE_S
    await client.start()
    await trio.sleep(4)
    assert "outage tolerance" in (await client.get(DB)).text


async def test_with_the_setting_off_nothing_is_stored_or_answered(autojump_clock, world):
    client = await world.start()
    await client.get(DB)
    await trio.sleep(3)
    assert (client.folder / FILE).exists()
    client.settings["dns"] = DnsSettings(use_cache=False)
    await client.put("/v1/agent/reload")
    await client.get(DB)
    await world.lose_server()
    assert (await client.get(DB)).status_code == 500
    await client.restart()
    assert not (client.folder / FILE).exists()


async def test_a_token_gets_only_what_it_may_read_and_only_while_it_is_valid(autojump_clock, world):
    client = await world.start()
    other = await world.new_token('service "web" { policy = "read" }\nnode_prefix "" { policy = "read" }')
    one_node = await world.new_token('service "db" { policy = "read" }\nnode "external" { policy = "read" }')
    expiring = await world.new_token(READ_ALL, ExpirationTTL="1m")
    unused = await world.new_token(READ_ALL)
    deleted = await world.new_token(READ_ALL)
    for token in (other, one_node, expiring, deleted, ""):
        (await client.get(DB, token)).raise_for_status()
    await trio.sleep(3)
    await world.server.put(f"/v1/acl/token/{world.accessor}", method="DELETE")
    await world.lose_server()
    assert ids(await client.get(DB, expiring)) == ["own", "primary"]
    assert (await client.get(f"{DB}?index=99999&wait=5m", expiring)).status_code == 403
    for _ in range(2):
        hidden = await client.get(DB, other)
        assert (ids(hidden), hidden.headers["X-Consul-Results-Filtered-By-ACLs"]) == ([], "true")
        assert ids(await client.get(DB, "")) == []
        assert ids(await client.get(DB, one_node)) == ["primary"]
        for token in (expiring, unused, deleted, "unknown"):
            for suffix in ("", "?cached"):
                assert (await client.get(DB + suffix, token)).status_code in (403, 500)
        await client.restart()
    owner = encode(((client.folder / "node-id").read_text().strip(), "client", "dc1"))
    files = (Journal(client.folder / name, owner).read() for name in (FILE, "registrants"))
    stored = b"".join(key + value for file in files for key, value in file.items())
    assert not any(token.encode() in stored for token in (world.token, other, one_node, expiring))


async def test_the_down_policy_deny_gives_no_token_a_result(autojump_clock, world):
    client = await world.start(down_policy="deny")
    assert len(ids(await client.get(DB))) == await client.resolve("db.service") == 2
    await world.lose_server()
    assert (await client.get(DB)).status_code == 500
    assert await client.resolve("db.service") is None


@pytest.mark.parametrize("age_s", [None, 3600])
async def test_a_former_primary_is_named_for_at_most_a_minute_unless_the_operator_opts_in(autojump_clock, world, age_s):
    client = await world.start(**({"tag_cache_max_age_s": age_s} if age_s else {}))
    await world.server.put(
        "/v1/query", {"Name": "writer", "Service": {"Service": "db", "Tags": ["primary"]}}, method="POST"
    )
    expression = quote('"primary" in Service.Tags')

    async def names_primary():
        found = []

        async def look_up(name):
            if name.startswith("?"):
                found.append((await client.get(DB + name)).status_code == 200)
            else:
                found.append(await client.resolve(name) == 1)

        async with trio.open_nursery() as nursery:
            for name in ("?tag=primary", "?tag=primary&cached", f"?filter={expression}"):
                nursery.start_soon(look_up, name)
            for name in ("primary.db.service", "writer.query"):
                nursery.start_soon(look_up, name)
        return set(found)

    assert await names_primary() == {True}
    await world.lose_server(20)
    lost_at = trio.current_time() - 20
    assert await names_primary() == {True}
    await client.restart(is_clean=False)
    await trio.sleep(18)
    assert await names_primary() == {True}
    await trio.sleep_until(lost_at + 60)
    assert await promptly(names_primary()) == {bool(age_s)}
    assert ids(await client.get(DB)) == ["own", "primary"]


async def test_a_watch_follows_local_changes_and_failed_hosts_and_its_index_only_grows(autojump_clock, world):
    client = await world.start()
    other = await world.add_client("other")
    await other.register("remote")
    responses = [await client.get(DB + "?passing")]

    async def watch():
        while True:
            try:
                responses.append(await client.get(f"{DB}?passing&index={index(responses[-1])}&wait=10m"))
            except httpx.TransportError:
                await trio.sleep(1)
            responses[-1].raise_for_status()

    async def after(step, expected, within_s=0.5):
        await step
        await trio.sleep(within_s)
        assert ids(responses[-1]) == expected

    as_application = partial(client.put, token=world.token)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch)
        await after(world.lose_server(60), ["own", "primary", "remote"])
        await after(as_application("/v1/agent/check/fail/service:own"), ["primary", "remote"])
        await after(as_application("/v1/agent/service/deregister/own"), ["primary", "remote"])
        await after(client.register("new"), ["new", "primary", "remote"])
        await after(other.stop(), ["new", "primary"], 30)
        await after(client.restart(), ["new", "primary"], 5)
        await after(client.restart(is_clean=False), ["new", "primary"], 5)
        await after(world.server.start(), ["new", "primary"], 90)
        assert "X-Cache" not in responses[-1].headers
        await after(world.set_primary("10.0.0.2"), ["new", "primary"])
        assert responses[-1].json()[1]["Node"]["Address"] == "10.0.0.2"
        nursery.cancel_scope.cancel()
    indexes = list(map(index, responses))
    assert indexes == sorted(set(indexes))
    assert len(indexes) < 20


@pytest.mark.parametrize("has_acls", [True, False])
async def test_the_services_of_a_stopped_server_are_found_while_no_other_instance_is_healthy(
    autojump_clock, world, has_acls
):
    client = await world.start(has_acls=has_acls)
    await world.server.put("/v1/catalog/deregister", {"Node": "external"})
    await world.server.register("beside")
    await trio.sleep(1)
    assert (await client.resolve("db.service"), await client.resolve("consul.service")) == (2, 1)
    await client.get("/v1/catalog/node/server")
    await trio.sleep(3)
    await world.server.stop(is_clean=True)
    await trio.sleep(60)
    assert ids(await client.get(DB)) == ["own"], "the stopped host may be dead"
    await client.put("/v1/agent/check/fail/service:own", token=world.token)
    for _ in range(2):
        assert (await client.resolve("db.service"), await client.resolve("consul.service")) == (1, 0)
        assert ids(await client.get(DB + "?passing")) == ["beside"]
        assert list((await client.get("/v1/catalog/node/server")).json()["Services"]) == ["beside"]
        await client.restart()


async def test_the_services_of_a_host_that_has_left_during_an_outage_are_not_found(autojump_clock, world):
    client = await world.start()
    other = await world.add_client("other")
    await other.register("remote", "traefik.enable=true")
    await trio.sleep(1)
    tagged = DB + "?tag=traefik.enable=true"
    assert ids(await client.get(tagged)) == ["remote"]
    await world.lose_server(60)
    await other.stop()
    await trio.sleep(60)
    assert ids(await client.get(tagged)) == ["remote"], "no other instance has the tag"
    other.settings |= {"leave_on_terminate": True, "retry_join": (client.gossip,)}
    await other.start()
    await trio.sleep(10)
    await other.stop(is_clean=True)
    for _ in range(2):
        await trio.sleep(10)
        assert ids(await client.get(tagged)) == []
        await client.restart()


@pytest.mark.parametrize("query", ["", "?stale", "?cached"])
async def test_a_host_never_lists_its_former_instance_when_the_server_returns(
    autojump_clock, world, monkeypatch, query
):
    async def apply_late(backend, command, apply=RemoteBackend.apply):
        await trio.sleep(2)
        return await apply(backend, command)

    client = await world.start(has_acls=False)
    await client.get(DB + query)
    await world.lose_server(40)
    await client.put("/v1/agent/service/deregister/own")
    for service_id, port in (("new", 3), ("newer", 4)):
        await client.put("/v1/agent/service/register", {"Name": "db", "ID": service_id, "Port": port})
    monkeypatch.setattr(RemoteBackend, "apply", apply_late)
    await world.server.start()
    with trio.fail_after(60):
        while (response := await client.get(DB + query)).headers["X-Consul-KnownLeader"] != "true":
            assert (ids(response), await client.resolve("db.service")) == (["new", "newer", "primary"], 3)
            await trio.sleep(0.1)
    assert ids(response) == ["new", "newer", "primary"]


async def test_a_host_whose_results_do_not_change_writes_nothing(autojump_clock, world):
    client = await world.start()
    reader = await world.new_token(READ_ALL)

    async def files_after_lookups():
        for _ in range(3):
            await client.get(DB, reader)
            await client.resolve("db.service")
            await trio.sleep(40)
        return (client.folder / FILE).stat().st_mtime_ns

    assert await files_after_lookups() == await files_after_lookups()


async def test_watches_of_different_forms_of_one_service_do_not_wake_each_other(autojump_clock, world):
    client = await world.start()
    reader = await world.new_token('service "db" { policy = "read" }\nnode "external" { policy = "read" }')
    forms = (
        "?stale",
        "?tag=primary",
        "?passing&stale",
        "?cached",
        "?tag=none&cached",
        "?near=_agent",
        "?node-meta=a:b",
    )
    paths = *(DB + form for form in forms), "/v1/catalog/service/db?stale", "/v1/health/checks/db?stale"
    seen = []

    async def watch(path, token):
        response = await client.get(path, token)
        while len(seen) < 300:
            response = await client.get(f"{path}&index={index(response)}&wait=10m", token)
            seen.append(path)

    async with trio.open_nursery() as nursery:
        for path in paths:
            nursery.start_soon(watch, path, world.token)
        nursery.start_soon(watch, paths[0], reader)
        await trio.sleep(3)
        await client.put("/v1/agent/check/warn/service:own?note=slow")
        await trio.sleep(3)
        await world.new_token(READ_ALL)
        await trio.sleep(40)
        assert len(seen) <= 2 * len(paths)
        for path in paths * 2:
            assert index(await client.get(path)) == index(await world.server.get(DB)), path
        nursery.cancel_scope.cancel()


async def test_a_server_that_restarts_without_a_leader_still_enforces_acls(autojump_clock, world):
    await world.start()
    survivor = await world.add_server("survivor")
    for token in (world.token, ""):
        await survivor.get(DB, token)
    await world.lose_server()
    await survivor.restart(is_clean=False)
    await trio.sleep(5)
    assert ids(await survivor.get(DB, "")) == []
    assert (await survivor.get(DB, "unknown")).status_code in (403, 500)
    assert await survivor.resolve("db.service") == 0
    assert ids(await survivor.get(DB)) == ["own", "primary"]


async def test_max_stale_limits_a_servers_lag_and_not_an_explicit_cache_of_dns(autojump_clock, world):
    client = await world.start(has_acls=False, max_stale_s=5.0, sets_use_cache=True)
    assert await client.resolve("db.service") == len(ids(await client.get(DB + "?cached&max_stale=5s"))) == 2
    await world.lose_server(30)
    assert await client.resolve("db.service") == 2
    assert ids(await client.get(DB + "?cached&max_stale=5s")) == ["own", "primary"]


@pytest.mark.parametrize("settings", [{}, {"allow_stale": False}, {"max_stale_s": 5.0}])
async def test_repeated_dns_queries_cost_no_call_to_a_server(autojump_clock, world, monkeypatch, settings):
    client = await world.start(**settings, sets_use_cache=bool(settings))
    for _ in range(3):
        await client.resolve("primary.db.service")
        await trio.sleep(1)
    reads, read = [], RemoteBackend.read
    monkeypatch.setattr(RemoteBackend, "read", lambda *args: reads.append(args[1]) or read(*args))
    assert await client.resolve("primary.db.service") == 1
    assert reads == []
    await world.lose_server(30)
    assert await promptly(client.resolve("primary.db.service")) == 1
    await trio.sleep(30)
    assert await client.resolve("primary.db.service") is None


async def test_more_than_a_thousand_names_cost_no_call_to_a_server_and_outlive_it(autojump_clock, world, monkeypatch):
    client, names = await world.start(), [f"s{number}" for number in range(1100)]
    for batch in batched(names, 100, strict=True):
        services = [{"Verb": "set", "Node": "external", "Service": {"Service": name, "ID": name}} for name in batch]
        await world.server.put("/v1/txn", [{"Service": service} for service in services])

    async def resolve_all():
        return {await client.resolve(f"{name}.service") for name in names}

    for _ in range(2):  # with ACLs, the second lookup subscribes with its token
        await resolve_all()
    await trio.sleep(1)
    reads, read = [], RemoteBackend.read
    monkeypatch.setattr(RemoteBackend, "read", lambda *args: reads.append(args[1]) or read(*args))
    assert await resolve_all() == {1}
    assert reads == []
    await world.lose_server()
    assert await resolve_all() == {1}


async def test_without_acls_only_the_first_lookup_of_a_name_calls_a_server(autojump_clock, world, monkeypatch):
    client = await world.start(has_acls=False)
    first = await client.resolve("db.service")
    await trio.sleep(1)
    reads, read = [], RemoteBackend.read
    monkeypatch.setattr(RemoteBackend, "read", lambda *args: reads.append(args[1]) or read(*args))
    assert [await client.resolve("db.service") for _ in range(3)] == [first] * 3 == [2] * 3
    assert reads == []


async def test_a_cached_lookup_by_tag_ends_after_a_minute_also_if_there_was_no_room(autojump_clock, world, monkeypatch):
    limit_cache(monkeypatch, 0)
    client = await world.start(has_acls=False)
    for query in ("?cached", "?cached&tag=primary"):
        await client.get(DB + query)
    await world.lose_server(30)
    assert ids(await client.get(DB + "?cached&tag=primary")) == ["primary"]
    await trio.sleep(30)
    assert (await client.get(DB + "?cached&tag=primary")).status_code == 500
    assert ids(await client.get(DB + "?cached")) == ["own", "primary"]


async def test_an_application_that_reads_every_service_leaves_room_for_the_others(autojump_clock, world, monkeypatch):
    limit_cache(monkeypatch, 2)
    client = await world.start()
    scraper = await world.new_token(READ_ALL)
    for _ in range(2):
        for path in ("/v1/health/service/consul", "/v1/catalog/services", "/v1/catalog/node/external"):
            await client.get(path, scraper)
        await client.get(DB)
    await world.lose_server()
    assert ids(await client.get(DB)) == ["own", "primary"]


async def test_the_first_blocking_query_of_a_new_token_outlives_the_servers(autojump_clock, world):
    client = await world.start()
    tokens = [await world.new_token(READ_ALL) for _ in range(2)]
    first, _ = [await client.get(DB, token) for token in tokens]
    world.nursery.start_soon(world.lose_server)
    assert ids(await client.get(f"{DB}?index={index(first)}&wait=1m", tokens[1])) == ["own", "primary"]


async def test_a_token_that_may_read_nothing_takes_no_room(autojump_clock, world, monkeypatch):
    limit_cache(monkeypatch, 1)
    client = await world.start()
    assert ids(await client.get("/v1/health/service/consul", "")) == []
    await trio.sleep(1)
    await client.get(DB)
    await world.lose_server()
    assert ids(await client.get(DB)) == ["own", "primary"]


async def test_a_cached_watch_sees_changes_after_its_result_was_evicted(autojump_clock, world):
    client = await world.start(has_acls=False)
    first = await client.get(DB + "?cached")

    async def change():
        await trio.sleep(1)
        client.settings["dns"] = DnsSettings()
        await client.put("/v1/agent/reload")
        await world.set_primary("10.0.0.2")

    world.nursery.start_soon(change)
    assert index(await promptly(client.get(f"{DB}?cached&index={index(first)}&wait=1m"))) > index(first)


@pytest.mark.parametrize("is_deleted", [True, False])
async def test_a_token_that_has_lost_its_permission_just_before_an_outage_gets_nothing(
    autojump_clock, world, is_deleted
):
    client = await world.start()
    token = await world.new_token(READ_ALL)
    path = f"/v1/acl/token/{world.accessor}"
    await client.get(DB, token)
    await trio.sleep(3)
    await world.new_token(READ_ALL)  # the second change follows closely
    await trio.sleep(0.2)
    await world.server.put(path, method="DELETE") if is_deleted else await world.server.put(path, {"Policies": []})
    await trio.sleep(0.2)
    assert "primary" not in (await client.get(DB, token)).text
    await world.server.stop()
    for _ in range(2):
        await trio.sleep(10)
        assert "primary" not in (await client.get(DB, token)).text
        assert ids(await client.get(DB)) == ["own", "primary"]
        await client.restart(is_clean=False)


async def test_a_watch_sees_a_restored_snapshot_and_the_changes_after_it(autojump_clock, world):
    client = await world.start(has_acls=False)
    snapshot = (await world.server.get("/v1/snapshot")).content
    await world.set_primary("10.0.0.2")
    responses = [await client.get(DB + "?tag=primary")]

    async def watch():
        while True:
            responses.append(await client.get(f"{DB}?tag=primary&index={index(responses[-1])}&wait=10m"))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch)
        await trio.sleep(3)
        (await world.http.put(world.server.url + "/v1/snapshot", content=snapshot)).raise_for_status()
        await trio.sleep(10)
        await world.set_primary("10.0.0.3")
        await trio.sleep(1)
        nursery.cancel_scope.cancel()
    addresses = [response.json()[0]["Node"]["Address"] for response in responses]
    assert (list(dict.fromkeys(addresses)), len(addresses) < 6) == (["10.0.0.2", "10.0.0.1", "10.0.0.3"], True)
    assert list(map(index, responses)) == sorted(set(map(index, responses)))


@pytest.mark.parametrize("is_foreign", [False, True])
async def test_a_damaged_file_or_that_of_another_host_answers_nothing(autojump_clock, world, is_foreign):
    client = await world.start(has_acls=False)
    other = await world.add_client("other")
    for agent in (client, other):
        await agent.get(DB)
    await world.lose_server()
    await client.stop()
    assert (client.folder / FILE).stat().st_mode & 0o077 == 0
    (client.folder / FILE).write_bytes((other.folder / FILE).read_bytes() if is_foreign else b"\xff" * 100)
    await client.start()
    assert (await client.get(DB)).status_code == 500


async def test_a_clock_that_is_set_back_does_not_renew_a_lookup_by_tag(autojump_clock, world):
    client = await world.start(has_acls=False)
    await client.get(DB)
    await world.lose_server(100)
    await client.stop(is_clean=True)
    world.clock.jump_s = -3600
    await client.start()
    await trio.sleep(4)
    assert (await client.get(DB + "?tag=primary")).status_code == 500
    assert ids(await client.get(DB)) == ["own", "primary"]


async def test_acls_that_were_enforced_just_before_an_outage_apply_to_earlier_results(autojump_clock, world):
    client = await world.start()
    await world.server.put("/v1/acl/mode", {"Mode": "warn"})
    await trio.sleep(1)
    assert ids(await client.get(DB, "")) == ["own", "primary"]
    await world.server.put("/v1/acl/mode", {"Mode": "deny"})
    await world.lose_server()
    for _ in range(2):
        assert "primary" not in (await client.get(DB, "")).text
        await client.restart()


async def test_the_headers_of_a_local_check_are_neither_returned_nor_stored(autojump_clock, world):
    client = await world.start(has_acls=False)
    await client.get(DB)
    await world.lose_server()
    check = {"HTTP": client.url + "/v1/agent/version", "Interval": "10s", "Header": {"Authorization": ["password"]}}
    await client.put("/v1/agent/service/register", {"Name": "db", "ID": "checked", "Check": check})
    response = await client.get(DB)
    await client.stop(is_clean=True)
    assert (ids(response)[0], "password" in response.text) == ("checked", False)
    assert b"password" not in (client.folder / FILE).read_bytes()


async def test_dns_outlives_the_servers_with_a_token_that_the_host_cannot_store(autojump_clock, world, monkeypatch):
    """That is the case for a token that only the primary datacenter knows."""
    monkeypatch.setattr("agent.host.services.registrants.READERS_MAX", 0)
    await world.start()
    client = await world.add_client("other")
    for _ in range(3):
        assert (await client.resolve("db.service"), await client.resolve("primary.db.service")) == (2, 1)
        await trio.sleep(1)
    await world.lose_server(60)
    assert (await client.resolve("db.service"), await client.resolve("primary.db.service")) == (2, None)


async def test_the_cache_is_reported_before_it_is_full_and_when_a_lookup_finds_no_room(
    autojump_clock, world, monkeypatch
):
    limit_cache(monkeypatch, 6)
    client, reports = await world.start(has_acls=False), []
    for number in range(7):
        await client.put("/v1/agent/service/register", {"Name": f"s{number}"})
        assert ids(await client.get(f"/v1/health/service/s{number}"))
        statistics = (await client.get("/v1/agent/self")).json()["Stats"]["discovery"]
        reports.append("".join(finding.text for finding in check_lookup_cache(statistics)))
    assert reports[:4] == [""] * 4
    assert ["once it is full" in report for report in reports[4:]] == [True, True, False]
    assert "some lookups will fail without a server" in reports[6]


async def test_traefiks_lookups_and_those_by_a_stable_tag_outlast_a_restart_in_an_outage(autojump_clock, world):
    client = await world.start(stable_tags=("v1",))
    await client.register("own", "traefik.enable=true", "v1", "blue")
    by_tag = [f"/v1/{api}/service/db?tag=traefik.enable%3Dtrue" for api in ("health", "catalog")]
    for path in ("/v1/catalog/services", *by_tag):
        await client.get(path)
    await client.resolve("v1.db.service")
    await world.lose_server(75)
    await client.restart()
    await trio.sleep(4)
    assert "traefik.enable=true" in (await client.get("/v1/catalog/services")).json()["db"]
    assert [len((await client.get(path)).json()) for path in by_tag] == [1, 1]
    assert (await client.resolve("v1.db.service"), await client.resolve("blue.db.service")) == (1, None)
    assert (await client.get(by_tag[0] + "&tag=blue")).status_code == 500
