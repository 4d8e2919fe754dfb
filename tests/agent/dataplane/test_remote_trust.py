"""A sidecar verifies a certificate against the bundle of that certificate's own cluster."""

import ssl

import pytest
from msgspec.structs import replace

from agent.dataplane.control import Ack
from mesh.authz import SourceRule
from mesh.authz.peers import with_peers
from mesh.proxy.sidecar_config import TrustBundle
from tests.support.agents.workers import Authority

pytestmark = pytest.mark.slow

WEST = Authority("22222222-2222-3333-4444-555555555555")
PARTNER = Authority("33333333-2222-3333-4444-555555555555")
BUNDLES = (
    TrustBundle(WEST.trust_domain, "dc1", (WEST.root.root_cert_pem,)),
    TrustBundle(PARTNER.trust_domain, "dc1", (PARTNER.root.root_cert_pem,), peer="partner"),
)
REQUEST = b"GET / HTTP/1.1\r\nHost: api\r\n\r\n"


def configure(hops, *rules, exported_to=("partner",), bundles=BUNDLES):
    rules = with_peers([SourceRule(*rule) for rule in rules], exported_to, default_allow=False)
    config = hops.pair.authority.two_hops(
        outbound_port=hops.outbound_port,
        inbound_port=hops.inbound_port,
        app_port=hops.app_port,
        address=hops.address,
        version=hops.pair.next_version(),
        intentions=rules,
        default_allow=False,
    )
    sidecars = tuple(replace(one, remote_bundles=bundles) for one in config.sidecars)
    assert hops.pair.worker.configure(replace(config, sidecars=sidecars)) == Ack(config.version)


def status(hops, authority=None, **certificate):
    """Return the status of a request with a certificate of `web`, or None if the certificate is rejected."""
    try:
        client = hops.tls_client(authority=authority, **certificate)
        client.send(REQUEST)
        response = client.sock.recv(4096)
    except ssl.SSLError, ConnectionError:
        return None
    return int(response.split()[1]) if response else None


@pytest.fixture
def hops(pair):
    hops = pair.hops()
    hops.serve()
    return hops


def test_a_name_matches_in_every_datacenter_and_in_no_peer(hops):
    configure(hops, ("web", "allow"))
    assert [status(hops, one) for one in (None, WEST, PARTNER)] == [200, 200, 403]


def test_an_intention_for_a_peer_allows_no_other_caller(hops):
    configure(hops, ("peer:partner/web", "allow"))
    assert [status(hops, one) for one in (None, WEST, PARTNER)] == [403, 403, 200]


def test_an_open_connection_of_a_peer_is_denied_once_the_service_is_not_exported(hops):
    configure(hops, ("peer:partner/web", "allow"))
    client = hops.tls_client(authority=PARTNER)
    client.send(REQUEST)
    assert client.read_until(b"ok").startswith(b"HTTP/1.1 200")
    configure(hops, ("peer:partner/web", "allow"), exported_to=())
    client.send(REQUEST)
    assert client.read_head().startswith(b"HTTP/1.1 403")


@pytest.mark.parametrize("victim", ["local", "west"])
def test_a_trusted_ca_cannot_sign_for_another_cluster(hops, victim):
    forger = Authority(WEST.root.external_trust_domain) if victim == "west" else Authority()
    claimed = TrustBundle("forger.consul", "dc1", (forger.root.root_cert_pem,), peer="forger")
    configure(hops, ("*", "allow"), bundles=(*BUNDLES, claimed))
    assert [status(hops, one) for one in (forger, WEST, None)] == [None, 200, 200]


def test_a_cluster_is_rejected_once_its_bundle_is_gone(hops):
    configure(hops, ("web", "allow"))
    assert status(hops, WEST) == 200
    configure(hops, ("web", "allow"), bundles=BUNDLES[1:])
    assert status(hops, WEST) is None
