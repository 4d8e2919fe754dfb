"""Agents' certificates: whom they name, and who vouches for them after the authority has changed."""

import pytest

from mesh.ca import agents
from mesh.errors import InvalidIdentity, Refused

NOW_S = 1_800_000_000.0
KEY = agents.new_key()
AUTHORITY = agents.create_authority(agents.new_key(), serial_number=1, now_s=NOW_S)


def signed(role="client", node="n1", root=AUTHORITY):
    csr = agents.load_request(agents.request(KEY, node))
    return agents.sign(root, csr, role, node=node, datacenter="dc1", cluster_id="aa-11", serial_number=7, now_s=NOW_S)


def test_a_certificate_names_role_node_and_datacenter():
    identity = agents.read_agent(agents.load_pem(signed("server", "web.1")).public_bytes(agents.DER))
    assert identity == ("server", "web.1", "dc1", NOW_S, NOW_S + agents.LEAF_LIFE_S, None)


def test_a_certificate_identifies_its_issuer():
    certificate = agents.load_pem(signed())
    other = agents.create_authority(agents.new_key(), serial_number=2, now_s=NOW_S)
    assert agents.is_signed_by(certificate, (other.certificate_pem, AUTHORITY.certificate_pem))
    assert not agents.is_signed_by(certificate, (other.certificate_pem,))


def test_the_next_ca_is_cross_signed_by_the_previous_one():
    follower = agents.create_authority(agents.new_key(), serial_number=2, now_s=NOW_S, former=AUTHORITY)
    _, cross = signed(root=follower).split("-----END CERTIFICATE-----\n", 1)
    assert agents.is_signed_by(agents.load_pem(cross), (AUTHORITY.certificate_pem,))


@pytest.mark.parametrize("node", ["a/b", "..", "x" * 129])
def test_a_name_that_would_change_the_identity_is_rejected(node):
    with pytest.raises(Refused, match="cannot issue a certificate: invalid node"):
        signed(node=node)


def test_a_self_signed_certificate_has_no_identity():
    own = agents.load_pem(agents.self_signed(KEY, "n1", serial_number=1, now_s=NOW_S))
    with pytest.raises(InvalidIdentity):
        agents.read_agent(own.public_bytes(agents.DER))


def test_a_request_that_another_key_signed_is_rejected():
    request = bytearray(agents.request(KEY, "n1"))
    request[-1] ^= 1
    with pytest.raises(Refused):
        agents.load_request(bytes(request))
