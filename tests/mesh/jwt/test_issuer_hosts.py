"""The hosts in a key set's URL that may be mesh services."""

import pytest

from mesh.jwt.issuer_hosts import issuer_host
from mesh.jwt.rules import KeySource


@pytest.mark.parametrize(
    ("host", "on_a_host", "in_a_pod"),
    [
        ("idp:8080", "idp.shop.svc", "idp.shop.svc"),
        ("IDP.auth.svc.cluster.local.", "idp.auth.svc", "idp.auth.svc"),
        ("idp.auth.svc", "idp.auth.svc", "idp.auth.svc"),
        ("idp.service.consul", "idp", "idp"),
        ("idp.auth", "", "idp.auth.svc"),
        ("idp.auth.svc.corp.example", "", "idp.auth.svc"),
        ("login.example.com", "", ""),
        ("example.com.", "", ""),
        ("localhost", "", ""),
        ("127.0.0.1", "", ""),
        ("[::1]", "", ""),
    ],
)
def test_only_the_names_of_services_lead_into_the_mesh(host, on_a_host, in_a_pod):
    source = KeySource(url=f"http://{host}/keys", namespace="shop")
    assert (issuer_host(source, is_pod=False), issuer_host(source, is_pod=True)) == (on_a_host, in_a_pod)
