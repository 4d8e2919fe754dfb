"""The permissions for a client certificate whose key is in a file."""

import pytest

from mesh.errors import PermissionDenied
from mesh.model.catalog import Proxy, Service
from mesh.rules.gateways.key_access import file_key_rules, require_file_key
from mesh.rules.traffic.credentials import CredentialRef
from tests.support.gateways.gateway_api import Cluster
from tests.support.resources.egress_manifests import service_entry, tls_rule
from tests.support.state.acl_states import authorizer_with

FILES = CredentialRef("files", certificate_file="/certs/client.pem", key_file="/certs/client.key")
CHECKOUT = {"app": "checkout"}


@pytest.mark.parametrize(
    ("selector", "namespace", "service", "meta", "granted", "allowed"),
    [
        (CHECKOUT, "default", "checkout", {}, "", "use receive"),
        (CHECKOUT | {"version": "2"}, "default", "checkout", {"version": "2"}, "", "use receive"),
        (CHECKOUT, "default", "team", CHECKOUT, "", ""),
        (CHECKOUT, "default", "team", CHECKOUT, "/file/certs/*", "use receive"),
        ({"pays": "yes"}, "default", "checkout", {"pays": "yes"}, "", ""),
        (CHECKOUT, "shop", "checkout_shop", {"namespace": "shop"}, "", ""),
        (CHECKOUT, "shop", "checkout_shop", {"namespace": "shop"}, "/ns/shop/sa/checkout", "use receive"),
        (None, "default", "team", {}, "", "use"),
        (None, "default", "team", {"namespace": "shop"}, "/ns/shop/*", "use"),
        (None, "shop", "team", {"namespace": "shop"}, "", ""),
        (None, "shop", "team", {"namespace": "shop"}, "/ns/shop/*", "use"),
    ],
)
def test_labels_that_a_registration_chose_give_it_no_key(selector, namespace, service, meta, granted, allowed):
    files = {"clientCertificate": FILES.certificate_file, "privateKey": FILES.key_file}
    cluster = Cluster(
        service_entry("bank.example"),
        tls_rule("bank.example", "MUTUAL", namespace=namespace, selector=selector, **files),
    )
    proxy = Service("proxy", "proxy", kind="connect-proxy", meta=meta, proxy=Proxy(service))
    token = authorizer_with(f"service:write:{service}", f"service:write:{granted or service}")

    def passes(needed):
        try:
            require_file_key(token, FILES, needed)
        except PermissionDenied:
            return False
        return True

    rule = file_key_rules(cluster.config, proxy, [FILES])[FILES]
    assert [name for name, needed in zip(("use", "receive"), rule, strict=True) if passes(needed)] == allowed.split()
