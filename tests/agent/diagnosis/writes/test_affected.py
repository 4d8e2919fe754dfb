"""A write is tested only against the calls that it can affect, with the result of a test against all calls."""

import json
import random
from collections import Counter

import pytest

from agent.api.service_mesh.config_entries import ConfigApi
from agent.api.service_mesh.resources import ResourcesApi
from agent.cluster.state.chain_check import stored_entries
from agent.common.definitions.resources import read_resources
from agent.common.http.messages import ApiRequest
from agent.common.http.params import Params
from agent.common.rpc.calls import EdgesGatherCall, EdgesGathered, StoredPairs, encode_read_response
from agent.common.rpc.result_parts import ResultReceiver
from agent.diagnosis.explain import admission
from agent.diagnosis.writes.affected import affected_by, intentions_for
from agent.diagnosis.writes.cut_calls import CutCalls
from agent.diagnosis.writes.dry_run import Proposal, dry_run
from agent.system.runtime import Runtime
from mesh.authz.edges import Edge, ObservedListener
from mesh.model.catalog import TERMINATING_KIND, Node, Proxy, Service
from mesh.model.check import NodeHealth
from mesh.model.command import EntriesApply, IntentionUpsert, Register
from mesh.model.intentions.intention import Intention
from mesh.model.query import ListIntentions, ReadOptions
from mesh.rules.resources import translate
from tests.support.resources.egress_manifests import virtual_service
from tests.support.state.state_backend import MemoryBackend


class Client(MemoryBackend):
    """A client agent's view: results arrive encoded, and the cluster's sidecars have seen the `listeners`."""

    def __init__(self):
        super().__init__()
        self.listeners = []
        self.work = Counter()
        self._receiver = ResultReceiver()

    async def read(self, query, options):
        async def send(_part):
            result = await MemoryBackend.read(self, query, options)
            rows = result.value if isinstance(result.value, tuple) else ()
            self.work["reads"] += 1
            self.work["intentions"] += sum(isinstance(row, Intention) for row in rows)
            self.work["services"] += sum(len(row.services) for row in rows if isinstance(row, NodeHealth))
            return encode_read_response(query, result)

        return await self._receiver.read(query, None, send)

    async def ask(self, call):
        if isinstance(call, EdgesGatherCall):
            listeners = tuple(one for one in self.listeners if not call.services or one.service in call.services)
            self.work["listeners"] += len(listeners)
            return EdgesGathered(listeners, ("host",), ())
        return StoredPairs(rows=(), full=())

    async def add(self, name, callers, config=None, **meta):
        proxy = Proxy(name, local_service_port=80, config=config or {})
        sidecar = Service(f"{name}-proxy", f"{name}-proxy", kind="connect-proxy", port=21000, proxy=proxy, meta=meta)
        await self.apply(Register(Node("host", "10.0.0.1"), sidecar))
        self.observe(name, callers)

    def observe(self, name, callers):
        edges = tuple(Edge(caller, "GET", "/a", 7, 0, ("/a",)) for caller in callers)
        self.listeners.append(ObservedListener(name, True, 300.0, edges))


def entries(*manifests):
    reading = read_resources({"": "\n---\n".join(map(json.dumps, manifests)).encode()})
    assert not reading.faults
    return tuple(accepted.entry for accepted in reading.accepted)


def security(kind, name, spec, namespace="default"):
    metadata = {"name": name, "namespace": namespace}
    return {"apiVersion": "security.istio.io/v1", "kind": kind, "metadata": metadata, "spec": spec}


def denial(name, labels, path="/a", namespace="default"):
    spec = {"action": "DENY", "rules": [{"to": [{"operation": {"paths": [path]}}]}]}
    return security("AuthorizationPolicy", name, spec | selector(labels), namespace)


def selector(labels):
    return {"selector": {"matchLabels": labels}} if labels else {}


def intentions(name, source, action):
    return {"Kind": "service-intentions", "Name": name, "Sources": [{"Name": source, "Action": action}]}


def defaults(name, protocol="http", **fields):
    return {"Kind": "service-defaults", "Name": name, "Protocol": protocol, **fields}


async def cluster_of(services):
    backend, names = Client(), [f"s{number}" for number in range(services)]
    for number, name in enumerate(names):
        await backend.add(name, callers := [names[number - back] for back in (1, 2, 3)])
        for caller in callers:
            await backend.apply(IntentionUpsert(Intention(caller, name, "allow")))
    stored = [*map(virtual_service, names[::2]), *(denial(name, {"app": name}, "/admin") for name in names)]
    await backend.apply(EntriesApply(entries(*stored)))
    return backend


async def work_of(manifest, services, monkeypatch):
    """Return the translations and the rendered listeners of one write, in a cluster that has had another one."""
    backend = await cluster_of(services)
    cut_calls = CutCalls(backend, False, dict, Runtime().unix_time_s)
    api = ResourcesApi(backend, "dc1", Runtime(), backend.ask, default_allow=False, cut_calls=cut_calls)
    (put,) = (route.handler for route in api.routes() if route.method == "PUT")
    work = Counter()

    def count(patch, module, name):
        original = getattr(module, name)
        patch.setattr(module, name, lambda *arguments: work.update([name]) or original(*arguments))

    async def apply(manifest):
        response = await put(ApiRequest("PUT", "/v1/resources", Params(""), body=json.dumps(manifest).encode()))
        return json.loads(response.body)

    await apply(denial("s0", {"app": "s0"}, "/other"))
    with monkeypatch.context() as patch:
        count(patch, translate, "_translate")
        count(patch, admission, "inbound_listener")
        warnings = (await apply(manifest)).get("Warnings", [])
    return work, warnings


@pytest.mark.parametrize(
    "manifest",
    [defaults("s5", "tcp"), intentions("s5", "s4", "deny"), denial("s5", {"app": "s5"})],
    ids=["service-defaults", "service-intentions", "AuthorizationPolicy"],
)
async def test_a_write_for_one_service_does_the_same_work_in_a_larger_cluster(manifest, monkeypatch):
    work, warnings = await work_of(manifest, 10, monkeypatch)
    assert work["inbound_listener"] == 2
    assert "s4 => s5" in " ".join(warnings)
    assert await work_of(manifest, 100, monkeypatch) == (work, warnings)


@pytest.mark.parametrize("entry", [defaults("s5", "tcp"), intentions("s5", "s4", "deny")], ids=lambda one: one["Kind"])
async def test_a_config_entry_for_one_service_reads_the_same_rows_in_a_larger_cluster(entry):
    async def reads_of(services):
        backend = await cluster_of(services)
        await backend.apply(EntriesApply(entries(defaults("s0"))))
        api = ConfigApi(backend, "dc1", Runtime(), cut_calls=CutCalls(backend, False, dict, Runtime().unix_time_s))
        (put,) = (route.handler for route in api.routes() if route.method == "PUT")
        response = await put(ApiRequest("PUT", "/v1/config", Params(""), body=json.dumps(entry).encode()))
        assert "s4 => s5" in str(response.headers)
        return backend.work

    work = await reads_of(10)
    assert (work["listeners"], work["services"]) == (1, 1)
    assert work["reads"] <= 24
    assert await reads_of(100) == work


@pytest.mark.parametrize(
    ("method", "path", "query"),
    [("PUT", "/v1/resources", "check-routes"), ("POST", "/v1/resources/changes", "")],
    ids=["apply", "diff"],
)
async def test_a_route_for_one_service_needs_the_same_reads_in_a_larger_cluster(method, path, query):
    async def reads_of(services):
        backend = await cluster_of(services)
        api = ResourcesApi(backend, "dc1", Runtime(), backend.ask, default_allow=False)
        (handler,) = (route.handler for route in api.routes() if (route.method, route.pattern) == (method, path))
        response = await handler(
            ApiRequest(method, path, Params(query), body=json.dumps(virtual_service("s5")).encode())
        )
        assert b"s5" in response.body
        return backend.work

    work = await reads_of(10)
    assert work["services"] == 0
    assert await reads_of(100) == work


async def test_the_entries_of_all_kinds_are_read():
    stored = entries(defaults("web"), {"Kind": "service-resolver", "Name": "web"}, virtual_service("api"))
    backend = MemoryBackend()
    await backend.apply(EntriesApply(stored))
    assert (await stored_entries(backend)).keys() == {entry.key for entry in stored}


def random_manifest(rng, names):
    name, resource = rng.choice(names), f"p{rng.randrange(3)}"
    labels = rng.choice([{"app": name}, {"app": name}, {"tier": rng.choice("ab")}, {}])
    namespace = rng.choice(["default", "default", "shop"])
    return rng.choice(
        [
            defaults(name, rng.choice(["http", "tcp"]), Meta={"mesh-intentions": rng.choice(["audit", "enforce"])}),
            intentions(rng.choice([name, name, "*"]), rng.choice([*names, "*"]), rng.choice(["allow", "deny"])),
            denial(resource, labels, rng.choice(["/a", "/b"]), namespace),
            security("PeerAuthentication", resource, {"mtls": {"mode": "PERMISSIVE"}} | selector(labels), namespace),
        ]
    )


async def test_a_route_affects_the_services_of_its_stored_and_its_new_version():
    def route(host, destination):
        spec = {"hosts": [host], "http": [{"route": [{"destination": {"host": destination}}]}]}
        return entries({**virtual_service("api"), "spec": spec})

    backend = Client()
    await backend.apply(EntriesApply(route("web", "db")))
    affected = await affected_by(backend, Proposal(route("api.shop.svc.cluster.local", "cache")))
    assert affected.services == {"web", "db", "api", "api_shop", "cache"}
    assert (await affected_by(backend, Proposal(route("*.example.com", "cache")))).services is None


async def test_the_affected_services_have_every_call_that_a_write_changes():
    rng, backend, names = random.Random(1), Client(), ["web", "api", "db", "pod", "listed", "left", "right", "legacy"]
    callers = [*names, ""]
    for name, tier, namespace in (("web", "a", "default"), ("api", "b", "default"), ("db", "a", "shop")):
        await backend.add(name, callers, tier=tier, namespace=namespace)
    await backend.add("pod", callers, {"workload_ports": {"intentions": {"80": ["listed"]}, "namespace": "default"}})
    for number, name in enumerate(("left", "right"), 2):
        await backend.add(name, callers, {"container_interfaces": [f"10.9.0.{number}/16"], "admit_neighbours": True})
    await backend.apply(Register(Node("host", "10.0.0.1"), Service("exit", "exit", kind=TERMINATING_KIND, port=8443)))
    gateway = {"Kind": "terminating-gateway", "Name": "exit", "Services": [{"Name": "legacy"}]}
    await backend.apply(EntriesApply(entries(gateway, *map(defaults, names))))
    backend.observe("legacy", callers)
    backend.observe("absent", callers)  # with more services than are read one by one
    backend.observe("gone", callers)

    async def changed(listeners, proposal, current):
        edges = await dry_run(backend, listeners, current, proposal, default_allow=True, names_policies=True)
        return [edge for edge in edges if edge.change != "none"]

    changed_services, skipped = set(), 0
    for _ in range(80):
        written, is_deletion = entries(random_manifest(rng, names)), rng.random() < 0.25
        proposal = Proposal(deleted=written) if is_deletion else Proposal(written)
        affected = await affected_by(backend, proposal)
        narrowed = [listener for listener in backend.listeners if affected.includes(listener.service)]
        stored = (await backend.read(ListIntentions(), ReadOptions())).value
        expected = await changed(backend.listeners, proposal, stored)
        needed = await intentions_for(backend, [listener.service for listener in narrowed], proposal)
        assert await changed(narrowed, proposal, needed) == expected, proposal
        changed_services.update(edge.destination for edge in expected if len(narrowed) < len(backend.listeners))
        skipped += len(backend.listeners) - len(narrowed)
        deleted = tuple((entry.kind, entry.name) for entry in proposal.deleted)
        await backend.apply(EntriesApply(tuple(proposal.written), deleted))
    assert changed_services >= {"web", "api", "db", "pod", "left", "legacy"}
    assert skipped > 400
