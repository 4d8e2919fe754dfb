"""`mesh apply` lifts a mesh-wide restriction only if the document states the open value."""

import json
import re

import httpx
import pytest
import yaml

from mesh.errors import Refused
from mesh.proxy_settings import SETTINGS
from tests.sim.withdrawn_world import OperatedWorld, run
from tests.support.resources.egress_manifests import tls_rule

METRICS = {"defaultProviders": {"metrics": ["prometheus"]}}
CLOSED = {"outboundTrafficPolicy": {"mode": "REGISTRY_ONLY"}}
MESH, DEFAULTS = {"Kind": "mesh"}, {"Kind": "proxy-defaults", "Name": "global"}
SSO, OTHER = ({"name": name, "envoyExtAuthzGrpc": {"service": "a", "port": 1}} for name in ("sso", "other"))
LIMITS = {
    "max_inbound_connections": 5,
    "max_inbound_requests": 5,
    "max_request_headers_kb": 5,
    "bind_address": "127.0.0.1",
    "envoy_gateway_no_default_bind": True,
    "users_only": True,
    "local_networks": ["127.0.0.0/8"],
    "max_connections_per_client": 5,
    "max_requests_per_second_per_client": 5,
    "max_request_body_bytes": 5,
    "headers_with_underscores": "drop",
    "escaped_slashes": "reject",
    "merge_slashes": True,
}


def resource(kind, spec):
    group = "security" if "Auth" in kind else "networking"
    metadata = {"name": "default", "namespace": "istio-system"}
    return {"apiVersion": f"{group}.istio.io/v1", "kind": kind, "metadata": metadata, "spec": spec}


def nested(path, value):
    for name in reversed(path.split(".")):
        value = {name: value}
    return value


@pytest.fixture
def world():
    return run(OperatedWorld.started)


@pytest.fixture
def mesh(world, tmp_path):
    def command(words, *manifests):
        (tmp_path / "a.yaml").write_text("\n---\n".join(map(json.dumps, manifests)))
        return world.mesh(words.replace("FILE", str(tmp_path / "a.yaml")))

    return command


NORMALIZATION = "HTTP.Incoming.RequestNormalization"
EXTERNAL = tls_rule("a.test", namespace="istio-system")


@pytest.mark.parametrize(
    ("stored", "omitting"),
    [
        (CLOSED, METRICS),
        ({"meshMTLS": {"minProtocolVersion": "TLSV1_3"}}, METRICS),
        (nested("defaultConfig.gatewayTopology.numTrustedProxies", 2), METRICS),
        ({"extensionProviders": [SSO]}, METRICS),
        (MESH | nested("TransparentProxy.MeshDestinationsOnly", value=True), MESH),
        (MESH | nested("HTTP.SanitizeXForwardedClientCert", value=True), MESH),
        (MESH | nested(f"{NORMALIZATION}.MergeSlashes", value=True), MESH),
        (MESH | nested(f"{NORMALIZATION}.PathWithEscapedSlashesAction", "REJECT_REQUEST"), MESH),
        (MESH | nested("TLS.Incoming.TLSMinVersion", "TLSv1_3"), MESH),
        (MESH | nested("TLS.Outgoing.CipherSuites", ["TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256"]), MESH),
        *((DEFAULTS | {"Config": {key: value}}, DEFAULTS) for key, value in LIMITS.items()),
        (resource("Sidecar", CLOSED), resource("Sidecar", {})),
        (resource("Sidecar", {"egress": [{"hosts": ["./*"]}]}), resource("Sidecar", {})),
        (resource("PeerAuthentication", {"mtls": {"mode": "STRICT"}}), resource("PeerAuthentication", {})),
        (EXTERNAL, EXTERNAL | {"spec": {"host": "a.test"}}),
    ],
)
def test_an_omitted_restriction_is_rejected_and_the_named_value_lifts_it(mesh, stored, omitting):
    if omitting.get("kind") == "PeerAuthentication":
        mesh("apply -f FILE", MESH | {"AllowEnablingPermissiveMutualTLS": True})
    mesh("apply -f FILE", stored)
    if "Kind" in stored:
        mesh("config write FILE", stored)
        with pytest.raises(Refused, match="omits the stored restriction"):
            mesh("config write FILE", omitting)
    with pytest.raises(Refused, match="omits the stored restriction") as rejection:
        mesh("apply -f FILE", omitting)
    path, value = re.search(r"state `(\S+): (.*)` to lift", str(rejection.value)).groups()
    opening = nested(path, yaml.safe_load(value))
    lifting = omitting | ({"spec": omitting["spec"] | opening} if "spec" in omitting else opening)
    assert " changed" in mesh("apply -f FILE", lifting)
    mesh("apply -f FILE", omitting)


def test_each_restricting_proxy_setting_is_tested():
    assert LIMITS.keys() == {key for key, one in SETTINGS.items() if one.restricts and not one.is_registration_only}


@pytest.mark.parametrize("command", ["apply -dry-run", "apply -warn-only", "diff"])
def test_previews_and_lenient_applies_reject_it_too(mesh, command):
    mesh("apply -f FILE", CLOSED)
    with pytest.raises(Refused, match=r"state `outboundTrafficPolicy\.mode: ALLOW_ANY`"):
        mesh(f"{command} -f FILE", METRICS)
    mesh("apply -f FILE", CLOSED | METRICS)


@pytest.mark.parametrize(
    "lifting",
    [
        {"kind": "mesh", "transparent_proxy": {"mesh_destinations_only": False}},
        {"apiVersion": "consul.hashicorp.com/v1alpha1", "kind": "Mesh", "metadata": {"name": "mesh"}}
        | nested("spec.transparentProxy.meshDestinationsOnly", value=False),
    ],
)
def test_the_open_value_counts_in_each_spelling(mesh, lifting):
    mesh("apply -f FILE", MESH | nested("TransparentProxy.MeshDestinationsOnly", value=True))
    assert " changed" in mesh("apply -f FILE", lifting)


def test_a_provider_leaves_the_list_only_once_nothing_uses_it(mesh):
    policy = resource("AuthorizationPolicy", {"action": "CUSTOM", "provider": {"name": "sso"}, "rules": [{}]})
    mesh("apply -f FILE", {"extensionProviders": [SSO, OTHER]}, policy)
    with pytest.raises(Refused, match="omits the provider sso, which AuthorizationPolicy istio-system/default uses"):
        mesh("apply -f FILE", {"extensionProviders": [OTHER]})
    policy["spec"]["provider"]["name"] = "other"
    mesh("apply -f FILE", {"extensionProviders": [OTHER]}, policy)


def test_pruning_keeps_a_restriction_that_a_deletion_ends(world, mesh):
    def prune(manifest):
        request = httpx.Request("PUT", "http://agent/v1/resources?folder=0123456789abcdef&prune", json=manifest)
        return run(world.respond, request)

    assert prune(CLOSED).is_success
    assert "would end `outboundTrafficPolicy.mode: REGISTRY_ONLY`" in prune(DEFAULTS).text
    assert "deleted" in mesh("delete -f FILE", CLOSED)
    assert prune(DEFAULTS).is_success


def test_config_write_lifts_a_restriction_whose_open_value_it_states(mesh):
    mesh("config write FILE", MESH | nested("TransparentProxy.MeshDestinationsOnly", value=True))
    mesh("config write FILE", MESH | nested("transparent_proxy.mesh_destinations_only", value=False))
    assert '"MeshDestinationsOnly": false' in mesh("config read -kind mesh -name mesh")
