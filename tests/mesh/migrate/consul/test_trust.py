"""Consul's root and key, taken from the records of a snapshot."""

import pytest
from cryptography.hazmat.primitives.asymmetric import ec

from mesh.ca.authority import create_root
from mesh.errors import Refused
from mesh.migrate.consul.records import CA_CONFIG, CA_PROVIDER_STATE, CA_ROOT, REGISTRATION
from mesh.migrate.consul.trust import trust_in

CLUSTER = "11111111-2222-3333-4444-555555555555"
NOW_S = 1_700_000_000
OLD, ACTIVE = (
    create_root(
        ec.derive_private_key(number, ec.SECP256R1()),
        cluster_id=CLUSTER,
        serial_number=number,
        not_before_s=NOW_S - 60,
        not_after_s=NOW_S + 10**8,
    )
    for number in (1, 2)
)


def records(config=(), state=(), datacenter="east"):
    yield REGISTRATION, {"Node": "a", "Datacenter": datacenter}
    for root in (OLD, ACTIVE):
        yield CA_ROOT, {"ID": root.root_id, "RootCert": root.root_cert_pem, "Active": root is ACTIVE}
        yield CA_PROVIDER_STATE, {"RootCert": root.root_cert_pem, "PrivateKey": root.private_key_pem, **dict(state)}
    settings = {"LeafCertTTL": "24h", "RotationPeriod": "2160h"}
    yield CA_CONFIG, {"ClusterID": CLUSTER, "Provider": "consul", "Config": settings, **dict(config)}


def test_the_configuration_has_the_active_root_with_its_key():
    trust = trust_in(records(), datacenter="", now_s=NOW_S)
    pair = {"root_cert": ACTIVE.root_cert_pem, "private_key": ACTIVE.private_key_pem}
    ca_config = {"cluster_id": CLUSTER, "LeafCertTTL": "24h", **pair}
    assert trust.config == {"datacenter": "east", "connect": {"ca_config": ca_config}}
    assert "PRIVATE" not in repr(trust)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"config": {"Provider": "vault"}}, "provider 'vault'"),
        ({"state": {"IntermediateCert": "x"}}, "secondary datacenter"),
        ({"state": {"PrivateKey": ""}}, "lacks the key"),
        ({"state": {"PrivateKey": OLD.private_key_pem}}, "does not belong"),
        ({"config": {"ClusterID": CLUSTER.replace("1", "9")}}, "another trust domain"),
        ({"datacenter": ""}, "pass -datacenter"),
    ],
)
def test_a_root_that_mesh_cannot_share_is_rejected(changes, message):
    with pytest.raises(Refused, match=message):
        trust_in(records(**changes), datacenter="", now_s=NOW_S)


def test_a_snapshot_without_a_ca_is_rejected():
    with pytest.raises(Refused, match="no CA"):
        trust_in([(REGISTRATION, {})], datacenter="", now_s=NOW_S)


def test_the_flag_cannot_contradict_the_snapshot():
    with pytest.raises(Refused, match="east, not west"):
        trust_in(records(), datacenter="west", now_s=NOW_S)
