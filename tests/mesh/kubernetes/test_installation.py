"""The keys and the certificate of an installation."""

import pytest

from mesh.ca.agents import new_key
from mesh.ca.key_pairs import matching_key_pem, validities_s, validity_s
from mesh.kubernetes.controller_certificate import ANNOUNCE_S, LIFETIME_S, REPLACE_S, renewed
from mesh.kubernetes.installation import used_volumes
from mesh.kubernetes.objects import Metadata, Object

HOST, START_S, DAY_S = "mesh-controller.mesh-system.svc", 1.8e9, 86400.0


def created(second):
    return Object(metadata=Metadata(name="data", creation_timestamp=f"2026-01-01T00:00:0{second}Z"))


@pytest.mark.parametrize(
    ("servers", "led_at", "is_used"),
    [
        (created(5), "", False),
        (created(4), "2026-01-01T00:00:01.500000Z", False),  # the Lease of an installation whose volumes are gone
        (created(4), "2026-01-01T00:00:09.500000Z", True),
        (created(6), "", True),
        (None, "", True),
    ],
)
def test_a_volume_is_new_only_with_its_stateful_set_and_before_any_leader(servers, led_at, is_used):
    assert used_volumes([created(5)], servers, led_at) == ["data"] * is_used


def test_a_pod_of_any_age_up_to_two_years_trusts_the_served_certificate():
    data, bundles, served = {}, [], set()
    for day in range(0, 25 * 365, 30):
        now_s = START_S + day * DAY_S
        data = renewed(data, HOST, now_s, new_key)
        assert renewed(data, HOST, now_s, new_key) == data
        bundles.append(data["ca.crt"])
        served.add(data["tls.crt"])
        assert all(data["tls.crt"] in bundle for bundle in bundles[-25:])
        assert validity_s(data["tls.crt"])[1] - now_s >= REPLACE_S
        assert all(now_s < end_s for _start_s, end_s in validities_s(data["ca.crt"]))
    assert len(served) == 4


@pytest.mark.parametrize("age_s", [0, LIFETIME_S - ANNOUNCE_S / 2, 2 * LIFETIME_S])
def test_the_certificate_is_valid_after_any_pause(age_s):
    data = renewed(renewed({}, HOST, START_S, new_key), HOST, START_S + age_s, new_key)
    start_s, end_s = validity_s(data["tls.crt"])
    assert start_s < START_S + age_s < end_s
    assert matching_key_pem(data["tls.crt"], data["tls.key"])
    assert data["tls.crt"] in data["ca.crt"]
