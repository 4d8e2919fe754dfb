"""Validation of the Gateway API's manifests for gateways."""

import json

import pytest

from agent.common.definitions.resources import read_resources
from tests.support.gateways.gateway_api import GROUP, gateway, listener, namespace, read, resource, route, to

CERTIFICATE = {"certificateRefs": [{"name": "shop"}]}
FROM = [{"group": GROUP, "kind": "HTTPRoute", "namespace": "shop"}]
SERVICE = [{"kind": "Service", "name": "api"}]
PAIR = {"name": "a", "value": "b"}
NO_VALUES = {"from": "Selector", "selector": {"matchExpressions": [{"key": "a", "operator": "In"}]}}


def filtered(kind, field, **settings):
    return route("a", to("a") | {"filters": [{"type": kind, field: settings}]})


@pytest.mark.parametrize(
    ("manifest", "field", "text"),
    [
        (gateway(gatewayClassName="istio-waypoint"), "gatewayClassName", "ambient"),
        (gateway() | {"spec": {"gatewayClassName": "a", "listeners": []}}, "listeners", "1 to 64"),
        (gateway(listener(), listener(port=81)), "listeners[1]", "same name"),
        (gateway(listener("a"), listener("b")), "listeners[1]", "same port, protocol and hostname"),
        (gateway(listener("Web")), "listeners[0].name", "lowercase"),
        (gateway(listener(hostname="a.*.example")), "listeners[0].hostname", "not a host name"),
        (gateway(listener(hostname="192.0.2.1")), "listeners[0].hostname", "IP address"),
        (gateway(listener(protocol="TCP", hostname="a.example")), "listeners[0].hostname", "cannot have"),
        (gateway(listener(tls=CERTIFICATE)), "listeners[0].tls", "use HTTPS or TLS"),
        (gateway(listener(protocol="TLS")), "listeners[0]", "needs `tls`"),
        (gateway(listener(protocol="HTTPS", tls={"mode": "Passthrough"})), "listeners[0].tls.mode", "terminates"),
        (gateway(listener(protocol="HTTPS", tls={})), "listeners[0].tls", "needs `certificateRefs`"),
        (gateway(listener(protocol="HTTPS", tls={"options": {"a/b": "c"}})), "listeners[0].tls.options.a/b", "unknown"),
        (gateway(listener(allowedRoutes={"namespaces": NO_VALUES})), "listeners[0].allowedRoutes", "need values"),
        (gateway(addresses=[{"value": "a.example"}]), "addresses[0].value", "not an IP address"),
        (gateway(tls={"frontend": {"default": {"validation": {"caCertificateRefs": []}}}}), "tls.frontend", "empty"),
        (resource("GatewayClass", "a", {"controllerName": "mesh"}), "controllerName", "a domain and a path"),
        (resource("ReferenceGrant", "a", {"from": FROM, "to": []}), "to", "empty"),
        (resource("ReferenceGrant", "a", {"from": FROM, "to": [{"group": "", "kind": "*"}]}), "to[0]", "not a kind"),
        (route("a", hostnames=["A.example"]), "hostnames[0]", "lower case"),
        (route("a", hostnames=["a.example", 7]), "hostnames[1]", "not a string"),
        (route("a", parentRefs=[{"name": "edge"}] * 2), "parentRefs[1]", "same parent"),
        (route("a", {"backendRefs": [{"name": "a"}]}), "rules[0].backendRefs[0]", "port is missing"),
        (route("a", to("a", kind="Bucket"), parentRefs=SERVICE), "rules[0].backendRefs[0].kind", "be a Service"),
        (route("a", to("a", "/a b")), "rules[0].matches[0].path.value", "percent-encode"),
        (route("a", to("a", "/a/../b")), "rules[0].matches[0].path.value", "normalized"),
        (route("a", to("a") | {"matches": [{"headers": [PAIR, PAIR]}]}), "rules[0].matches[0].headers[1]", "same name"),
        (route("a", *[to("a") | {"name": "a"}] * 2), "rules[1]", "same name"),
        (filtered("URLRewrite", "urlRewrite", hostname="*.example"), "rules[0].filters[0].urlRewrite", "wildcard"),
        (filtered("RequestHeaderModifier", "requestHeaderModifier", remove=["a", "a"]), "rules[0].filters[0]", "same"),
    ],
)  # fmt: skip
def test_an_invalid_manifest_is_rejected_whole_and_the_error_names_its_field(manifest, field, text):
    reading = read(manifest)
    (fault,) = reading.faults
    assert fault.text.startswith(f"spec.{field}")
    assert text in fault.text
    assert not reading.accepted


@pytest.mark.parametrize(
    ("manifest", "note"),
    [
        (gateway(listener(protocol="UDP")), "the listener is NOT served"),
        (gateway(listener(protocol="HTTPS")), "NOT served until it has"),
        (gateway(addresses=[{"type": "NamedAddress", "value": "a"}]), "the Gateway is NOT served"),
        (gateway(infrastructure={"labels": {"a": "b"}}), "does not deploy gateways"),
        (gateway(listener(allowedRoutes={"namespaces": {"selector": {}}})), "without `from: Selector`"),
        (route("a", to("a", kind="Bucket")), "the traffic for this one fails"),
        (route("a", parentRefs=None), "the route has no effect"),
        (route("a", parentRefs=SERVICE, hostnames=["a.example"]), "no effect on a route for a service"),
        (namespace("a", **{"istio-injection": "enabled"}), "neither injects nor configures"),
    ],
)
def test_a_part_without_effect_gets_a_note(manifest, note):
    ((found,),) = (one.notes for one in read(manifest).accepted)
    assert note in found


def test_a_route_for_a_service_is_stored_without_kinds_and_host_names():
    parents = [{"group": "core", "kind": "Service", "name": "api"}]
    (accepted,) = read(route("a", to("a", group="", kind="Service"), parentRefs=parents, hostnames=["a.b"])).accepted
    assert accepted.entry.body["spec"] == {"parentRefs": [{"name": "api"}], "rules": [to("a")]}


def test_a_kind_without_a_namespace_ignores_the_namespace_flag():
    reading = read_resources({"": json.dumps(namespace("shop", tier="1")).encode()}, namespace="other")
    assert [one.entry.name for one in reading.accepted] == ["Namespace/default/shop"]
