"""consul-k8s' custom resources in `mesh apply`."""

import pytest

from agent.common.definitions.resources import read_resources


def read(kind, spec, metadata="{name: api}", **options):
    text = f"apiVersion: consul.hashicorp.com/v1alpha1\nkind: {kind}\nmetadata: {metadata}\nspec:\n  {spec}\n"
    return read_resources({"f": text.encode()}, **options)


@pytest.mark.parametrize(
    ("kind", "metadata", "spec", "name"),
    [
        ("ServiceDefaults", "{name: api}", "protocol: http", "service-defaults api"),
        ("ServiceDefaults", "{name: api, namespace: shop}", "protocol: http", "service-defaults api_shop"),
        ("ProxyDefaults", "{name: global, namespace: consul}", "config: {}", "proxy-defaults global"),
        (
            "ServiceIntentions",
            "{name: any, namespace: consul}",
            "{destination: {name: api, namespace: shop}, sources: [{name: web, action: deny}]}",
            "service-intentions api_shop",
        ),
    ],
)
def test_a_resource_is_applied_and_deleted_as_its_config_entry(kind, metadata, spec, name):
    for names_only in (False, True):
        reading = read(kind, spec, metadata, names_only=names_only)
        assert ([one.name for one in reading.accepted], reading.faults) == ([name], ())


@pytest.mark.parametrize("names_only", [False, True])
def test_the_namespace_flag_reaches_the_agent(names_only):
    (sent,) = read("ServiceDefaults", "protocol: http", namespace="shop", names_only=names_only).accepted
    (received,) = read_resources({"": sent.source.encode()}).accepted
    assert received.name == "service-defaults api_shop"
    assert "NAME_shop" in received.notes[0]


@pytest.mark.parametrize(
    ("kind", "spec", "text", "controls_access"),
    [
        ("ServiceDefaults", "protocol: smtp", "f:5:3: service-defaults api", False),
        ("ServiceIntentions", "sources: []", "spec.destination", True),
        ("GatewayPolicy", "targetRef: {}", "use a RequestAuthentication", True),
        ("ServiceDefaults", "envoyExtensions: [{name: builtin/ext-authz}]", "Config", True),
        ("ServiceDefaults", "envoyExtensions: [{name: builtin/lua}]", "needs Envoy", True),
        ("RouteExtProc", "mode: disabled", "the supported kinds", True),
        ("TerminatingGateway", "services: [{name: db, secretRef: {name: tls}}]", "does not watch this Secret", False),
        ("PeeringDialer", "peer: {}", "mesh peering establish", False),
        ("ServiceDefault", "protocol: http", "the supported kinds", False),
    ],
)
def test_a_rejected_resource_is_named(kind, spec, text, controls_access):
    (fault,) = read(kind, spec).faults
    assert text in str(fault)
    assert fault.controls_access == controls_access
