"""Calls of gRPC between services that are registered with an agent, and have no more than a protocol set."""

import socket
from collections import Counter

import pytest

from tests.support.agents.processes import AgentProcess, Cluster, wait_until
from tests.support.peers.http2_peers import App, connect, served

UPSTREAM = 9191
GET, DROP = b"/shop.Catalog/Get", b"/shop.Catalog/Drop"


def configure(agent, kind, name, **fields):
    agent.put("/v1/config", {"Kind": kind, "Name": name, **fields})


@pytest.fixture
def agent(tmp_path, proxies):
    agent = AgentProcess(
        "s1", tmp_path, "-server", "-bootstrap-expect=1", "-proxy-workers=1", settings=proxies.agent_settings()
    )
    cluster = Cluster([agent], [])
    try:
        agent.start()
        cluster.wait_ready()
        yield agent
    finally:
        cluster.close()


def test_calls_of_one_connection_are_split_and_allowed_by_method(agent, proxies):
    configure(agent, "service-defaults", "shop", Protocol="grpc")
    apps = {}
    for version in ("v1", "v2"):
        listener = socket.create_server((agent.address, 0))
        apps[version] = App(listener, served)
        proxy = {"LocalServiceAddress": agent.address}
        service = {"ID": f"shop-{version}", "Name": "shop", "Port": listener.getsockname()[1], "Meta": {"v": version}}
        agent.put("/v1/agent/service/register", service | {"Connect": {"SidecarService": {"Proxy": proxy}}})
    upstream = {"DestinationName": "shop", "LocalBindAddress": agent.address, "LocalBindPort": UPSTREAM}
    sidecar = {"SidecarService": {"Proxy": {"Upstreams": [upstream]}}}
    agent.put("/v1/agent/service/register", {"Name": "web", "Port": 9, "Connect": sidecar})
    configure(agent, "service-resolver", "shop", Subsets={one: {"Filter": f"Service.Meta.v == {one}"} for one in apps})
    splits = [{"Weight": 75, "ServiceSubset": "v1"}, {"Weight": 25, "ServiceSubset": "v2"}]
    configure(agent, "service-splitter", "shop", Splits=splits)
    rules = [{"Action": "deny", "HTTP": {"PathExact": DROP.decode()}}, {"Action": "allow", "HTTP": {"PathPrefix": "/"}}]
    configure(agent, "service-intentions", "shop", Sources=[{"Name": "web", "Permissions": rules}])
    proxies.start([(agent, "web")], [(agent, f"shop-{version}") for version in apps])

    def statuses(path, count=1):
        try:
            client = connect(agent.address, UPSTREAM)
        except ConnectionRefusedError:  # the sidecar is not there yet
            return Counter()
        with client.sock:
            return Counter(client.answer(client.call(path)).grpc_status for _ in range(count))

    wait_until(lambda: (statuses(DROP), statuses(GET)) == ({b"7": 1}, {b"0": 1}))
    wait_until(lambda: statuses(GET) and all(app.requests for app in apps.values()))
    before = len(apps["v2"].requests)
    assert statuses(GET, 200) == {b"0": 200}
    assert 20 <= len(apps["v2"].requests) - before <= 85  # 50 are to be expected
    for app in apps.values():
        app.listener.close()
