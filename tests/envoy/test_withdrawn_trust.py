"""Open connections to an Envoy end when their caller's host is compromised, or its intention is withdrawn."""

import json
import socket
import ssl
from contextlib import ExitStack, closing, suppress
from functools import partial

from tests.e2e.commands import run_mesh
from tests.support.agents.meshed_cluster import APP_PORT, TO_API, TO_ECHO, WEB_SIDECAR_PORT, meshed
from tests.support.agents.processes import wait_until
from tests.support.agents.proxies import CALLEE, GATEWAY
from tests.support.agents.proxy_fixtures import run_on
from tests.support.gateways.gateway_agent import gateway_mesh
from tests.support.gateways.istio_gateways import SELECTOR, gateway, routes, server, to
from tests.support.host.deadlines import DEADLINE_S
from tests.support.peers.socket_peers import Peer, get

QUICK_ROTATION = {"connect": {"test_ca_leaf_root_change_spread": "1s"}}


def echoes(sock):
    with suppress(ConnectionError):
        sock.sendall(b"x")
        return sock.recv(1) == b"x"
    return False


def status_of(address, port, **options):
    """Return the status of a request, or 0 if its connection is closed."""
    with suppress(ConnectionError, ssl.SSLError, AssertionError):
        return get(address, port, **options)[0]
    return 0


@run_on(CALLEE)
def test_a_compromised_host_loses_its_open_connections_to_a_sidecar(tmp_path, proxies):
    settings = {**QUICK_ROTATION, **proxies.agent_settings()}
    with meshed(tmp_path, "-proxy-workers=1", servers=1, proxies=proxies, settings=settings) as world:
        [trusted], compromised = world.cluster.servers, world.web
        trusted.register("blog", APP_PORT, sidecar_port=WEB_SIDECAR_PORT, upstreams={"api": TO_API})
        wait_until(lambda: status_of(trusted.address, TO_API) == 200)
        # The compromised host's own instance would still serve its calls.
        compromised.put("/v1/agent/service/deregister/api", None)
        world.wait_instances(world.api_on[-1].name)
        with socket.create_connection((compromised.address, TO_ECHO), DEADLINE_S) as stream:
            assert echoes(stream)
            assert "no longer trusted" in run_mesh(trusted, "tls", "revoke", "-compromised", compromised.name).stdout
            wait_until(lambda: not echoes(stream))
        proxies.envoys.running.pop((compromised, "api")).kill()
        proxies.check()
        assert [world.ask()[0] for _ in range(20)] == [503] * 20
        wait_until(lambda: status_of(trusted.address, TO_API) == 200)


def client_of(agent, service, folder):
    """Return a TLS client with the current certificate of a service."""
    leaf, path = json.loads(agent.get(f"/v1/agent/connect/ca/leaf/{service}")), folder / f"{service}.pem"
    path.write_text(leaf["CertPEM"] + leaf["PrivateKeyPEM"])
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.load_cert_chain(path)
    return context


@run_on(GATEWAY)
def test_a_gateway_authorizes_mesh_callers_for_its_services_also_on_open_connections(tmp_path, proxies):
    with gateway_mesh(tmp_path, settings=QUICK_ROTATION) as mesh, ExitStack() as stack:
        mesh.on_gateway = partial(proxies.start_gateway, mesh.agent)
        mesh.backend("api")
        mesh.backend("docs")
        address, mutual = mesh.gateway("out", **SELECTOR), {"tls": {"mode": "ISTIO_MUTUAL"}}
        mesh.apply(
            gateway(server(443, "HTTPS", **mutual), server(9443, "TLS", **mutual)),
            routes("api", ["api.test"], to("api"), tcp=[to("api")]),
            routes("docs", ["docs.test"], to("docs")),
        )
        web, blog = (client_of(mesh.agent, name, tmp_path) for name in ("web", "blog"))

        def stream_of(client):
            """Open a connection to the TCP listener. Return a function that reports whether it carries a request."""
            peer = stack.enter_context(closing(Peer(client.wrap_socket(socket.create_connection((address, 9443))))))
            return lambda: status_of(address, 9443, peer=peer) == 200

        for port in (443, 9443):
            mesh.wait(port, host="api.test", tls=web)
        carries = stream_of(web)
        assert carries()
        mesh.agent.intend("web", "api", "deny")
        mesh.wait(443, host="api.test", tls=web, until=403)
        wait_until(lambda: not carries())
        assert mesh.request(9443, host="api.test", tls=web).status == 0
        assert mesh.request(443, host="API.test:443", tls=web).status == 403
        assert mesh.request(443, host="docs.test", tls=web).backend == "docs"
        assert mesh.request(443, host="api.test", tls=blog).backend == "api"

        proxies.check()
        carries = stream_of(blog)
        assert carries()
        mesh.command("tls", "revoke", "-compromised", "lost")
        wait_until(lambda: not carries())
        assert mesh.request(443, host="api.test", tls=blog).status == 0
        mesh.wait(443, host="api.test", tls=client_of(mesh.agent, "blog", tmp_path))
