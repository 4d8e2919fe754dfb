"""The xDS server on an in-memory connection, in the moments between a new registration and its configuration."""

import random
import sys
from urllib.parse import unquote

import h2.config
import h2.connection
import h2.events
import pytest
import trio
import trio.testing

from agent.acl.resolver import ServerResolver
from agent.credentials.resolver import Surroundings
from agent.credentials.store import Credentials
from agent.definitions import service_definition
from agent.services.local_state import LocalState
from agent.services.owners import ProxyOwners
from agent.sidecars.external_proxies import ExternalProxies, ExternalProxy
from agent.state.guard import Judge
from agent.state.open_requests import OpenRequests
from agent.system.cluster_time import ClusterTime
from agent.system.runtime import Runtime
from agent.workers.external_traffic import ExternalTraffic
from agent.xds.encoding import DeltaRequest, DeltaResponse
from agent.xds.server import XdsServer
from mesh.acl.usage import Usage
from mesh.envoy.resources import CLUSTER, LISTENER, SECRET
from mesh.model.acl import AclMode, AclToken, Grants, ServiceIdentity
from mesh.model.catalog import Proxy
from mesh.model.command import AclModeSet, AclSet
from mesh.proxy.sidecar_config import InboundListener, OriginatedTls, OutboundListener, TargetConfig, WorkerConfig
from mesh.traffic.credentials import Credential, CredentialRef
from tests.support.acl_states import store_with
from tests.support.secrets import CHAIN, KEY_PEM
from tests.support.workers import Authority

CA = Authority()
PROXY_ID, TOKEN = "pay-sidecar-proxy", "of-pay"
DELTA = "/envoy.service.discovery.v3.AggregatedDiscoveryService/DeltaAggregatedResources"
INBOUND = InboundListener("127.0.0.1", 21000, "127.0.0.1", 8080, "tcp", ())


class Agent:
    """The parts of an agent that the server needs. TOKEN has only the service identity `pay`."""

    def __init__(self, nursery, folder):
        token = AclToken(accessor="pay", secret=TOKEN, grants=Grants(service_identities=(ServiceIdentity("pay"),)))
        store = store_with(AclModeSet(AclMode("deny", "deny")), AclSet(token))
        judge = Judge(ServerResolver(store, "dc1", ClusterTime(float), None), Usage())
        self.state = LocalState("node-1", Runtime(seed=1), data_dir=None)
        self.external = ExternalProxies(ProxyOwners(self.state, None))
        surroundings = Surroundings(None, "node-1", self.state.token_of, lambda: [str(folder)], random.Random(1))
        self.credentials = Credentials(surroundings, float)
        traffic = ExternalTraffic(trio.current_time)
        self._server = XdsServer(self.state, self.external, OpenRequests(judge), self.credentials, traffic, None)
        self._nursery = nursery
        nursery.start_soon(self.credentials.run)

    async def register(self, owner="external"):
        connect = {"SidecarService": {"Proxy": {"Config": {"owner": owner}}}}
        await self.state.add_service(service_definition({"Name": "pay", "Connect": connect}), token=TOKEN)

    def publish(self, **fields):
        sidecar = CA.sidecar("pay", inbound=INBOUND, **fields)
        self.external.put(PROXY_ID, ExternalProxy(sidecar, Proxy("pay"), WorkerConfig(0)))

    async def exchange(self, *requests):
        """Send these requests on a new stream. Return the immediate responses, and the error that ended it or ""."""
        transport, served = trio.testing.memory_stream_pair()
        self._nursery.start_soon(self._server.serve, served, "127.0.0.1")
        client = h2.connection.H2Connection(h2.config.H2Configuration(header_encoding="utf-8"))
        client.initiate_connection()
        pseudo = {":method": "POST", ":scheme": "http", ":authority": "agent", ":path": DELTA}
        client.send_headers(1, [*pseudo.items(), ("content-type", "application/grpc"), ("x-consul-token", TOKEN)])
        for request in requests:
            data = DeltaRequest(node={"id": PROXY_ID}, **request).SerializeToString()
            client.send_data(1, b"\0" + len(data).to_bytes(4) + data)
        await transport.send_all(client.data_to_send())
        await trio.testing.wait_all_tasks_blocked()
        while trio.testing.active_thread_count():
            await trio.testing.wait_all_threads_completed()
            await trio.testing.wait_all_tasks_blocked()
        events = client.receive_data(bytes(await transport.receive_some()))
        await transport.aclose()
        messages = (one.data[5:] for one in events if isinstance(one, h2.events.DataReceived))
        trailers = (dict(one.headers) for one in events if isinstance(one, h2.events.TrailersReceived))
        return list(map(DeltaResponse.FromString, messages)), unquote(next(trailers, {}).get("grpc-message", ""))

    async def leaf_or_error(self):
        responses, error = await self.exchange({"type_url": SECRET, "resource_names_subscribe": ["leaf"]})
        return " ".join(one.name for response in responses for one in response.resources) or error


@pytest.fixture
async def agent(nursery, tmp_path):
    return Agent(nursery, tmp_path)


async def test_a_new_registration_does_not_get_the_leaf_of_an_earlier_ones_namespace(agent):
    await agent.register()
    agent.publish(leaf=CA.leaf("pay", namespace="shop"))
    assert "lacks permission 'service:write' on \"/ns/shop/sa/pay\"" in await agent.leaf_or_error()
    agent.publish()
    assert await agent.leaf_or_error() == "leaf"


async def test_a_stored_key_is_sent_only_while_the_agent_has_it_for_the_proxy(agent, tmp_path):
    await agent.register()
    tls = OriginatedTls(server_name="bank.example", client=Credential(CHAIN, KEY_PEM))
    target = TargetConfig(name="bank", service="", expected_spiffe_ids=(), plain=True, tls=tls)
    agent.publish(outbound=(OutboundListener("127.0.0.1", 9000, target),))
    assert "replaced or withdrawn" in await agent.leaf_or_error()
    (chain := tmp_path / "chain.pem").write_text(CHAIN)
    (key := tmp_path / "key.pem").write_text(KEY_PEM)
    loaded = trio.Event()
    agent.credentials.subscribe(lambda _ids: loaded.set())
    agent.credentials.follow(PROXY_ID, certificates=[CredentialRef("files", "", "", str(chain), str(key))])
    await loaded.wait()
    assert await agent.leaf_or_error() == "leaf"


async def test_an_envoy_that_reconnects_after_its_proxy_was_given_back_loses_its_listeners(agent):
    await agent.register("worker")
    (response,), error = await agent.exchange(
        {"type_url": CLUSTER, "initial_resource_versions": {"local_app": "1"}},
        {"type_url": LISTENER, "initial_resource_versions": {"public": "1"}},
    )
    assert (response.type_url, list(response.removed_resources)) == (LISTENER, ["public"])
    assert "the agent's workers run the proxy" in error


async def test_the_event_loop_neither_renders_nor_encodes_a_listener(agent):
    await agent.register()
    agent.publish()
    on_loop, former = set(), sys.getprofile()
    sys.setprofile(lambda frame, _event, _argument: on_loop.add(frame.f_code.co_name))
    try:
        (response,), _ = await agent.exchange({"type_url": LISTENER})
    finally:
        sys.setprofile(former)
    assert len(response.resources) == 1
    assert on_loop & {"snapshot", "add_listener", "from_dict"} == {"snapshot"}
