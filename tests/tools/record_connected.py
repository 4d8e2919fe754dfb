"""The three connected clusters that `record_release` records, each with one server in a network namespace of its own.

`secondary` replicates `primary`, and is peered with `peer`. It also has a gateway with a TLS Secret, a service with
several ports, and an entry with an owner.
"""

import json
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager

from tests.support.agents.processes import AgentProcess, wait_until
from tests.support.credentials.secrets import secret
from tests.support.gateways import gateway_api
from tests.support.host.namespaces import hosts
from tests.support.peers.external_servers import ExternalCa

DATACENTERS = {"secondary": "dc2", "primary": "dc1", "peer": "east"}  # by the name of the server
GATEWAY_PORT = 8443
GATEWAY_HOST = "shop.test"
OWNER = "controller"
_CENTURY_S = 100 * 365 * 86400


def settings_of(name: str) -> dict[str, object]:
    datacenter = DATACENTERS[name]
    primary = "dc1" if name == "secondary" else datacenter
    return {"datacenter": datacenter, "primary_datacenter": primary, "default_intention_policy": "deny"}


@contextmanager
def linked(servers: Mapping[str, AgentProcess]) -> Iterator[Callable[[str], None]]:
    """Give each server its address, and move this thread to their network. Yield a function that starts a server."""
    with hosts(len(DATACENTERS) + 1) as (*places, own), own.entered(), ExitStack() as stack:
        host_of = dict(zip(DATACENTERS, places, strict=True))

        def start(name: str) -> None:
            with host_of[name].entered():
                servers[name].start()
            stack.callback(servers[name].kill_workers)
            stack.callback(servers[name].kill)

        for name, server in servers.items():
            server.address = host_of[name].address
        yield start


def read(server: AgentProcess, path: str) -> object:
    return json.loads(server.get(path) or "null")


def post(server: AgentProcess, path: str, value: object) -> object:
    status, body = server.request("POST", path, json.dumps(value).encode())
    assert status == 200, body
    return json.loads(body)


def register(server: AgentProcess, name: str, *, proxy: Mapping[str, object] | None = None, **fields: object) -> None:
    sidecar = {"SidecarService": {"Proxy": proxy or {}}}
    server.put("/v1/agent/service/register", {"Name": name, "Connect": sidecar, **fields})


def export(server: AgentProcess, peer: str, *names: str) -> None:
    services = [{"Name": name, "Consumers": [{"Peer": peer}]} for name in names]
    server.put("/v1/config", {"Kind": "exported-services", "Name": "default", "Services": services})


def fill_connected(secondary: AgentProcess, primary: AgentProcess, peer: AgentProcess) -> None:
    """Connect the clusters, and write every kind of row that this adds to the secondary."""
    _replicate(secondary, primary)
    _peer(secondary, peer)
    _add_gateways(secondary)
    ports = [{"Name": "web", "Port": 8080, "ServicePort": 80, "Protocol": "http", "Default": True}]
    upstreams = [
        {"DestinationName": "ledger", "Datacenter": "dc1", "DestinationPort": "admin", "LocalBindPort": 9191},
        {"DestinationName": "billing", "DestinationPeer": "east", "LocalBindPort": 9192},
    ]
    register(secondary, "shop", Ports=[*ports, {"Name": "metrics", "Port": 9090}], proxy={"Upstreams": upstreams})
    manifest = {"Kind": "service-defaults", "Name": "owned", "Protocol": "grpc"}
    change = {"Kind": "service-defaults", "Name": "owned", "Manifest": manifest}
    assert json.loads(secondary.put(f"/v1/owners/{OWNER}", [change]))[0]["Result"] == "applied"
    wait_until(lambda: read(peer, "/v1/health/connect/shop?peer=west"), why=peer.log.read_text)
    wait_until(lambda: {"shop", "edge", "egress", "wan"} <= read(secondary, "/v1/catalog/services").keys())


def _replicate(secondary: AgentProcess, primary: AgentProcess) -> None:
    register(primary, "ledger", Ports=[{"Name": "http", "Port": 8080, "Default": True}, {"Name": "admin", "Port": 81}])
    for name in ("replicated", "overridden"):
        primary.put("/v1/config", {"Kind": "service-defaults", "Name": name, "Protocol": "http"})
    primary.intend("shop", "ledger", "allow")
    secondary.put(f"/v1/agent/join/{primary.address}?wan=1", None)
    wait_until(lambda: read(secondary, "/v1/config/service-intentions/ledger"), why=secondary.log.read_text)
    secondary.put("/v1/config", {"Kind": "service-defaults", "Name": "overridden", "Protocol": "tcp"})


def _peer(secondary: AgentProcess, peer: AgentProcess) -> None:
    token = post(peer, "/v1/peering/token", {"PeerName": "west"})["PeeringToken"]
    post(secondary, "/v1/peering/establish", {"PeerName": "east", "PeeringToken": token})
    for name in ("pending", "deleted"):
        post(secondary, "/v1/peering/token", {"PeerName": name})
    assert secondary.request("DELETE", "/v1/peering/deleted")[0] == 200
    register(peer, "billing", Port=8080)
    export(peer, "west", "billing")
    export(secondary, "east", "shop")
    sources = [{"Name": "billing", "Peer": "east", "Action": "allow"}]
    secondary.put("/v1/config", {"Kind": "service-intentions", "Name": "shop", "Sources": sources})
    wait_until(lambda: read(secondary, "/v1/health/connect/billing?peer=east"), why=secondary.log.read_text)


def _add_gateways(server: AgentProcess) -> None:
    certificate = ExternalCa().issue(GATEWAY_HOST, not_after_s=time.time() + _CENTURY_S)
    listener = gateway_api.listener("https", GATEWAY_PORT, "HTTPS", tls={"certificateRefs": [{"name": "shop"}]})
    redirect = {"filters": [{"type": "RequestRedirect", "requestRedirect": {"hostname": "moved.test"}}]}
    resources = (gateway_api.gateway(listener), gateway_api.route("moved", redirect))
    text = "\n---\n".join((secret(certificate.chain_pem, certificate.key_pem), *map(json.dumps, resources)))
    status, body = server.request("PUT", "/v1/resources", text.encode())
    assert status == 200, body
    inline = {"Certificate": certificate.chain_pem, "PrivateKey": certificate.key_pem}
    server.put("/v1/config", {"Kind": "inline-certificate", "Name": "inline", **inline})
    server.put("/v1/config", {"Kind": "terminating-gateway", "Name": "egress", "Services": [{"Name": "legacy"}]})
    gateways = {"edge": ("api-gateway", 0), "egress": ("terminating-gateway", 8444), "wan": ("mesh-gateway", 8445)}
    for name, (kind, port) in gateways.items():
        server.put("/v1/agent/service/register", {"Name": name, "Kind": kind, "Port": port})
