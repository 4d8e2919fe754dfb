"""Redirected connections in Envoy: to mesh services, to external hosts, and to anywhere else."""

import contextlib
import json
import ssl
import subprocess

import pytest
from msgspec.structs import replace

from mesh.authz import SourceRule
from mesh.envoy.options import Options
from mesh.proxy.sidecar_config import (
    DynamicHosts,
    EndpointConfig,
    ExternalMatch,
    InboundListener,
    OutboundListener,
    TargetConfig,
)
from tests.agent.dataplane.redirection import APPLICATION_USER, RULES, TRANSPARENT
from tests.support.agents.workers import Authority
from tests.support.envoy.envoy_static import serving
from tests.support.host.deadlines import DEADLINE_S
from tests.support.host.namespaces import hosts, ip, needs_namespaces
from tests.support.host.needs import needs
from tests.support.peers.external_servers import ExternalCa, ExternalServer
from tests.support.peers.socket_peers import Application, Peer

pytestmark = [needs_namespaces, needs("envoy")]

AUTHORITY, CERTIFICATE = Authority(), ExternalCa().issue("any.test")
OUTSIDE, DENIED, LISTED, CLUSTER_IP = "10.9.0.2", "10.9.0.3", "10.9.0.4", "10.9.0.5"
API, ENTRY = "240.0.0.1", "127.0.0.3"  # a virtual IP, and the endpoint of all ServiceEntries
CLAIMED = "10.8.2.2"  # a tagged address
WEB, TLS, RESTRICTED = 80, 443, 8443


def virtual(address, port, target, **fields):
    return OutboundListener(address, port, target, role="virtual", **fields)


def to(name, port):
    return TargetConfig(name, (), (EndpointConfig(name, ENTRY, port),), plain=True)


def named(host, port, protocol, target=None, **fields):
    match = ExternalMatch(host, (host,), by_name=True, anywhere=True, **fields)
    return virtual(host, port, target or to(host, port), protocol=protocol, external=match)


def sidecar(*, mesh_only):
    """Return a sidecar whose own public listener is the service behind the virtual IP."""
    own = TargetConfig("web", (AUTHORITY.spiffe_id("web"),), (EndpointConfig("web", "127.0.0.1", 21000),))
    dialed = TargetConfig("wild", (), plain=True, dynamic=DynamicHosts("*.wild.test", TLS, follows_dialed=True))
    transparent = replace(
        TRANSPARENT,
        mesh_only=mesh_only,
        outside=((LISTED, WEB),),
        denied=((DENIED, WEB), ("secret.test", RESTRICTED)),
    )
    outbound = (
        transparent,
        replace(transparent, bind_address="::1"),
        virtual(API, 0, own),
        virtual(API, WEB, to("port", WEB), protocol="http", aliases=("10.9.1.1",)),
        virtual("240.0.0.2", 0, own, aliases=(CLAIMED,), claimed=(CLAIMED,)),
        named("plain.test", WEB, "http"),
        named("forbidden.test", WEB, "http", intentions=(SourceRule("*", "deny"),)),
        named("secure.test", TLS, "tcp"),
        named("*.wild.test", TLS, "tcp", dialed),
        named("granted.test", RESTRICTED, "tcp", to("granted.test", TLS), is_granted=True),
        named("listed.test", RESTRICTED, "tcp", to("listed.test", TLS)),
        virtual("net", 5432, to("net", WEB), external=ExternalMatch("net", ("10.8.0.0/16",), owns_addresses=True)),
    )
    inbound = InboundListener("127.0.0.1", 21000, "127.0.0.1", 25, default_allow=True)
    return AUTHORITY.sidecar("web", inbound=inbound, outbound=outbound)


@pytest.fixture(scope="module")
def host():
    with hosts(1) as (made,), made.entered(), contextlib.ExitStack() as stack:
        for address in (OUTSIDE, DENIED, LISTED, CLUSTER_IP):
            ip(f"address add {address}/32 dev eth0")
        subprocess.run(["nft", "-f", "-"], input=RULES, text=True, check=True, timeout=DEADLINE_S)
        for name, address in (("entry", ENTRY), *(("dialed", one) for one in (OUTSIDE, DENIED, LISTED, CLUSTER_IP))):
            for port, certificate in ((WEB, None), (TLS, CERTIFICATE), (RESTRICTED, CERTIFICATE)):
                stack.enter_context(ExternalServer(certificate, address=address, port=port, name=name))
        stack.callback(Application("127.0.0.1", 25, name="mail", kind="greeter").stop)
        yield made


@pytest.fixture(scope="module", params=["open", "mesh only"])
def unknown(request, host, tmp_path_factory):
    """Run Envoy. Yield the server that an unknown destination leads to."""
    mesh_only = request.param == "mesh only"
    options = Options(directory={CLUSTER_IP: "unloaded"})
    with serving(tmp_path_factory.mktemp("envoy"), sidecar(mesh_only=mesh_only), options):
        yield None if mesh_only else "dialed"


@pytest.fixture
def reached(host, unknown):
    def call(address, port, name="other.test"):
        """Return the name of the server that responds, or None."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        with contextlib.suppress(OSError, AssertionError), host.connect(address, port, user_id=APPLICATION_USER) as raw:
            with context.wrap_socket(raw, server_hostname=name) if port in (TLS, RESTRICTED) else raw as sock:
                sock.sendall(f"GET / HTTP/1.1\r\nHost: {name}\r\n\r\n".encode())
                body = Peer(sock).read_message()[1]
            return json.loads(body)["server"] if body.startswith(b"{") else None
        return None

    return call


def test_a_service_is_reached_at_every_port_unless_a_port_has_its_own_listener(host, reached):
    with host.connect(API, 25, user_id=APPLICATION_USER) as sock:
        assert sock.recv(4) == b"mail"
    assert [reached(API, WEB), reached("10.9.1.1", WEB)] == ["entry", "entry"]


def test_other_destinations_are_reached_unless_only_the_mesh_is_allowed(reached, unknown):
    assert [reached(OUTSIDE, WEB), reached(OUTSIDE, TLS)] == [unknown, unknown]
    assert reached(LISTED, WEB) == "dialed"


def test_addresses_of_the_mesh_without_a_listener_are_closed(reached):
    assert [reached("240.0.0.9", WEB), reached(CLUSTER_IP, WEB), reached("127.0.0.1", 15001)] == [None] * 3


def test_an_external_host_is_recognized_by_its_host_header_its_sni_or_its_network(reached):
    calls = (OUTSIDE, WEB, "plain.test"), (OUTSIDE, TLS, "secure.test"), ("10.8.1.1", 5432)
    assert [reached(*one) for one in calls] == ["entry"] * 3
    assert reached(OUTSIDE, TLS, "a.wild.test") == "dialed"


def test_denied_hosts_are_not_reached(reached):
    assert [reached(DENIED, WEB), reached(OUTSIDE, WEB, "forbidden.test")] == [None, None]


def test_a_denied_name_closes_its_port_to_all_but_granted_hosts(reached):
    names = ("secret.test", "other.test", "listed.test", "granted.test")
    assert [reached(OUTSIDE, RESTRICTED, one) for one in names] == [None, None, None, "entry"]


def test_a_service_entry_precedes_a_tagged_address_by_its_sni_or_its_network(host, reached):
    assert [reached(CLAIMED, TLS, "secure.test"), reached(CLAIMED, 5432)] == ["entry", "entry"]
    for port in (25, TLS):
        with host.connect(CLAIMED, port, user_id=APPLICATION_USER) as sock:
            sock.sendall(b"no handshake")
            assert sock.recv(4) == b"mail"
