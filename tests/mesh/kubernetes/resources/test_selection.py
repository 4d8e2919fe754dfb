"""The selection and conversion of the Kubernetes objects that Mesh stores."""

from contextlib import suppress
from pathlib import Path

import pytest
import yaml

from mesh.kubernetes.objects import Metadata, Object
from mesh.kubernetes.resources import selection
from mesh.kubernetes.resources.cluster import Origin
from mesh.kubernetes.resources.credentials import credentials_in, wanted_credential
from mesh.kubernetes.resources.gateway_api import GatewayObjects
from mesh.kubernetes.resources.kinds import FOLLOWED, WATCHED, Resource
from mesh.kubernetes.resources.ledger import Ledger
from mesh.kubernetes.resources.selection import settled_kinds
from mesh.kubernetes.resources.services import host_problems
from mesh.kubernetes.resources.unsupported import UNSUPPORTED, unsupported_objects
from tests.mesh.kubernetes.resources.clusters import CLASS, EDGE, cluster_of, faults_of, key_of, wanted_in

CHART = Path(__file__).parents[4] / "charts/mesh"
ISTIO_GATEWAY = "Gateway.networking.istio.io"
TLS_POLICY = """{targetRefs: [{group: "", kind: Service, name: api}], options: {a: b},
                 validation: {hostname: api, caCertificateRefs: [{group: "", kind: ConfigMap, name: ca}]}}"""


def specs_in(*objects, **options):
    return {
        str(one.origin): one.candidates[0].manifest.get("spec") for one in wanted_in(cluster_of(*objects, **options))
    }


def credentials_of(*objects):
    cluster = cluster_of(*objects)
    return set(map(str, credentials_in(wanted_in(cluster), cluster)))


def test_only_gateways_of_the_class_and_what_attaches_to_them_are_stored():
    found = specs_in(
        CLASS,
        EDGE,
        ("GatewayClass", "other", "{controllerName: example.com/other}"),
        ("Gateway", "shop/foreign", "{gatewayClassName: other}"),
        ("ListenerSet", "shop/ours", "{parentRef: {name: edge}}"),
        ("ListenerSet", "shop/theirs", "{parentRef: {name: foreign}}"),
        ("HTTPRoute", "shop/both", "{parentRefs: [{name: foreign}, {kind: ListenerSet, name: ours}]}"),
        ("HTTPRoute", "shop/theirs", "{parentRefs: [{name: foreign}, {group: example.com, name: edge}]}"),
        ("BackendTLSPolicy", "shop/unused", TLS_POLICY),
    )
    assert found.keys() == {"Gateway shop/edge", "ListenerSet shop/ours", "HTTPRoute shop/both"}
    assert found["HTTPRoute shop/both"] == {"parentRefs": [{"kind": "ListenerSet", "name": "ours"}]}


def test_a_gateway_of_a_rejected_class_is_not_written_and_keeps_its_secrets():
    rejected = (*CLASS[:2], "{controllerName: mesh/gateway-controller, parametersRef: {kind: ConfigMap, name: a}}")
    gateway = (*EDGE[:2], "{gatewayClassName: mesh, listeners: [{tls: {certificateRefs: [{name: site}]}}]}")
    cluster = cluster_of(rejected, gateway)
    (wanted,) = wanted_in(cluster)
    assert not Ledger().next_batch([wanted], settled_kinds(cluster))
    assert "GatewayClass mesh is rejected" in Ledger().outcome(wanted).rejection.message
    assert credentials_of(rejected, gateway) == {"Secret shop/site"}


@pytest.mark.parametrize(
    ("kind", "spec", "is_reported"),
    [
        ("EnvoyFilter", "{}", True),
        ("SamenessGroup", "{}", True),
        ("UDPRoute", "{parentRefs: [{name: edge}]}", True),
        ("UDPRoute", "{parentRefs: [{name: foreign}]}", False),
        ("XListenerSet", "{parentRef: {name: edge}}", True),
        ("XBackendTrafficPolicy", '{targetRefs: [{group: "", kind: Service, name: api}]}', True),
        ("XBackendTrafficPolicy", '{targetRefs: [{group: "", kind: Service, name: theirs}]}', False),
    ],
)
def test_an_unsupported_kind_is_reported_unless_it_is_for_another_controller(kind, spec, is_reported):
    routes = [
        (
            "HTTPRoute",
            f"shop/{name}",
            f"{{parentRefs: [{{name: {parent}}}], rules: [{{backendRefs: [{{name: {name}}}]}}]}}",
        )
        for parent, name in (("edge", "api"), ("foreign", "theirs"))
    ]
    own = GatewayObjects(cluster_of(CLASS, EDGE, *routes))
    resource = Resource(metadata=Metadata(namespace="shop", name="a"), spec=yaml.safe_load(spec))
    found = unsupported_objects({kind: {resource.key: resource}}, own, own.backends())
    assert [message.startswith(f"{kind} is not supported") for *_, message in found] == [True] * is_reported


def test_the_fields_for_the_deployment_are_not_stored():
    spec = "{gatewayClassName: mesh, addresses: [{value: 10.0.0.1}], infrastructure: {labels: {a: b}}}"
    assert specs_in(CLASS, ("Gateway", "shop/edge", spec)) == {"Gateway shop/edge": {"gatewayClassName": "mesh"}}


def test_namespaces_are_stored_only_while_a_listener_selects_by_labels():
    route = ("HTTPRoute", "bank/api", "{parentRefs: [{name: edge, namespace: shop}]}")
    listeners = "[{allowedRoutes: {namespaces: {from: Selector, selector: {}}}}]"
    assert "Namespace bank" not in specs_in(CLASS, EDGE, route)
    assert "Namespace bank" in specs_in(
        CLASS, (*EDGE[:2], f"{{gatewayClassName: mesh, listeners: {listeners}}}"), route
    )


def test_no_route_is_evaluated_until_the_gateways_are_known():
    cluster = cluster_of(CLASS, EDGE, unknown=("ListenerSet",))
    assert not wanted_in(cluster)
    assert settled_kinds(cluster).isdisjoint(("HTTPRoute", "Gateway", "Secret", "Namespace"))
    assert "VirtualService" in settled_kinds(cluster)


def test_a_secret_of_another_namespace_is_copied_only_with_a_grant():
    references = "[{name: own}, {name: theirs, namespace: bank}, {name: other, namespace: bank}]"
    gateway = (*EDGE[:2], f"{{gatewayClassName: mesh, listeners: [{{tls: {{certificateRefs: {references}}}}}]}}")
    grant = """{from: [{group: gateway.networking.k8s.io, kind: Gateway, namespace: shop}],
                to: [{group: "", kind: Secret, name: theirs}]}"""
    assert credentials_of(CLASS, gateway) == {"Secret shop/own"}
    assert credentials_of(CLASS, gateway, ("ReferenceGrant", "shop/wrong", grant)) == {"Secret shop/own"}
    assert credentials_of(CLASS, gateway, ("ReferenceGrant", "bank/a", grant)) == {
        "Secret shop/own",
        "Secret bank/theirs",
    }


def test_only_tls_material_leaves_the_cluster():
    origin = Origin("Secret", key_of("shop/a"))
    content = {"apiVersion": "v1", "kind": "Secret", "metadata": {"annotations": {"copy": "hunter2"}}}
    assert wanted_credential(origin, Object(), {**content, "data": {"password": "hunter2"}}) is None
    mixed = wanted_credential(origin, Object(), {**content, "data": {"password": "hunter2", "ca.crt": "eA=="}})
    assert "hunter2" not in str(mixed)


def test_a_routes_htpasswd_secret_is_copied_with_a_version_that_does_not_depend_on_it():
    gateway = ("Gateway", "shop/edge", "{gatewayClassName: mesh, listeners: [{name: a, port: 80, protocol: HTTP}]}")
    login = """{type: ExtensionRef, extensionRef: {group: "", kind: Secret, name: users}}"""
    route = ("HTTPRoute", "shop/api", f"{{parentRefs: [{{name: edge}}], rules: [{{filters: [{login}]}}]}}")
    assert credentials_of(CLASS, gateway, route) == {"Secret shop/users"}

    def copied(hashed):
        content = {"apiVersion": "v1", "kind": "Secret", "stringData": {"auth": f"ann:{hashed}", "plain": "hunter2"}}
        return wanted_credential(Origin("Secret", key_of("shop/users")), Object(), content).candidates[0]

    assert copied("one").manifest["stringData"] == {"auth": "ann:one", "plain": ""}
    assert copied("one").version == copied("two").version


def test_an_istio_gateway_selects_and_reads_only_its_own_namespace():
    spec = "{selector: {istio: ingressgateway}, servers: [{tls: {credentialName: site}}]}"
    (found,) = specs_in((ISTIO_GATEWAY, "shop/edge", spec)).values()
    assert found["selector"] == {"istio": "ingressgateway", "namespace": "shop"}
    assert credentials_of((ISTIO_GATEWAY, "shop/edge", spec)) == {"Secret shop/site", "Secret shop/site-cacert"}
    assert list(specs_in((ISTIO_GATEWAY, "istio-system/edge", spec)).values()) == [yaml.safe_load(spec)]


@pytest.mark.parametrize(
    ("kind", "name", "spec", "is_rejected"),
    [
        (ISTIO_GATEWAY, "shop/a", "{selector: {namespace: bank}}", True),
        ("VirtualService", "shop/a", "{hosts: [api.bank.svc.cluster.local]}", True),
        ("VirtualService", "default/a", "{hosts: [API_bank]}", True),
        ("ServiceEntry", "shop/a", "{hosts: [api.bank.svc], exportTo: [., bank]}", True),
        ("VirtualService", "shop/a", "{hosts: [api.bank.svc], exportTo: [.]}", False),
        ("VirtualService", "shop/a", "{hosts: [api.bank.svc], gateways: [edge]}", False),
        ("VirtualService", "shop/a", "{hosts: [api, my_app, api.shop.svc, example.com]}", False),
        ("VirtualService", "mesh-system/a", "{hosts: [api.bank.svc]}", False),
    ],
)
def test_a_namespace_cannot_take_the_calls_to_another(kind, name, spec, is_rejected):
    (wanted,) = wanted_in(cluster_of((kind, name, spec)))
    assert (wanted.rejection is not None, not wanted.candidates) == (is_rejected, is_rejected)


def test_the_older_of_two_objects_for_one_entry_wins():
    older, newer = wanted_in(
        cluster_of(("ProxyDefaults", "mesh-system/global", "{}"), ("ProxyDefaults", "istio-system/global", "{}"))
    )
    assert older.entry == ("proxy-defaults", "global")
    assert "ProxyDefaults mesh-system/global is older" in newer.rejection.message


BAD_PATH = "to: [{operation: {paths: [/a/*/b]}}]"
FROM_BANK = "from: [{source: {namespaces: [bank]}}]"
NO_SERVER = "tls: {mode: SIMPLE, sni: rejected.invalid, subjectAltNames: [rejected.invalid]}"


@pytest.mark.parametrize(
    ("kind", "spec", "expected"),
    [
        (
            "AuthorizationPolicy",
            f"{{action: DENY, rules: [{{{FROM_BANK}, {BAD_PATH}}}]}}",
            f"{{action: DENY, rules: [{{{FROM_BANK}}}]}}",
        ),
        (
            "AuthorizationPolicy",
            f"{{rules: [{{{FROM_BANK}}}, {{{BAD_PATH}}}]}}",
            f"{{action: ALLOW, rules: [{{{FROM_BANK}}}]}}",
        ),
        (
            "AuthorizationPolicy",
            f"{{selector: {{matchLabels: {{app: a}}}}, rules: [{{{BAD_PATH}}}]}}",
            "{selector: {matchLabels: {app: a}}, action: ALLOW}",
        ),
        (
            "AuthorizationPolicy",
            f"{{action: CUSTOM, provider: {{name: a}}, rules: [{{{FROM_BANK}}}]}}",
            f"{{action: DENY, rules: [{{{FROM_BANK}}}]}}",
        ),
        (
            "AuthorizationPolicy",
            "{action: DENY, rules: [{from: [{source: {planets: [mars]}}]}]}",
            "{action: DENY, rules: [{}]}",
        ),
        (
            "PeerAuthentication",
            "{mtls: {mode: STRICT}, portLevelMtls: {'80': {mode: DISABLE}}}",
            "{mtls: {mode: STRICT}}",
        ),
        (
            "Sidecar",
            "{outboundTrafficPolicy: {mode: REGISTRY_ONLY}, egress: [{hosts: [[a, 1]]}]}",
            "{outboundTrafficPolicy: {mode: REGISTRY_ONLY}, egress: [{hosts: [~/*]}]}",
        ),
        (
            "DestinationRule",
            "{host: db.example, exportTo: [.], trafficPolicy: {tls: {mode: SIMPLE}, tunnel: {targetHost: a}}}",
            "{host: db.example, exportTo: [.], trafficPolicy: {tls: {mode: SIMPLE}}}",
        ),
        (
            "DestinationRule",
            "{host: db.example, trafficPolicy: {portLevelSettings: [{port: {number: 80}, tls: {mode: MUTUAL}}]}}",
            f"{{host: db.example, trafficPolicy: {{portLevelSettings: [{{port: {{number: 80}}, {NO_SERVER}}}]}}}}",
        ),
        (
            "DestinationRule",
            "{host: api, subsets: [{name: a, trafficPolicy: {tls: {mode: ISTIO_MUTUAL, privateKey: a}}}]}",
            "{host: api, subsets: [{name: a, trafficPolicy: {tls: {mode: ISTIO_MUTUAL}}}]}",
        ),
        (
            "DestinationRule",
            """{host: db.example, workloadSelector: {matchLabels: {app: a}},
                subsets: [{name: a, trafficPolicy: {tls: {mode: SIMPLE}}}]}""",
            f"{{host: db.example, workloadSelector: {{matchLabels: {{app: a}}}}, trafficPolicy: {{{NO_SERVER}}}}}",
        ),
    ],
)
def test_a_rejected_policy_has_a_valid_fallback_that_allows_no_more(kind, spec, expected):
    (wanted,) = wanted_in(cluster_of((kind, "shop/a", spec)))
    valid = next(one for one in wanted.candidates if not faults_of(one.manifest))
    assert valid.is_fallback
    assert valid.manifest["spec"] == yaml.safe_load(expected)


def test_rejected_intentions_and_backend_tls_have_valid_fallbacks():
    sources = "[{name: web, action: allow}, {name: batch, permissions: [{typo: 1}]}]"
    route = ("HTTPRoute", "shop/a", "{parentRefs: [{name: edge}], rules: [{backendRefs: [{name: api}]}]}")
    intentions = ("ServiceIntentions", "shop/a", f"{{destination: {{name: api}}, sources: {sources}}}")
    found = wanted_in(cluster_of(CLASS, EDGE, route, intentions, ("BackendTLSPolicy", "shop/a", TLS_POLICY)))
    intentions, tls = (one.candidates[1].manifest for one in found if len(one.candidates) > 1)
    assert intentions["sources"] == [{"name": "batch_shop", "action": "deny"}]
    assert faults_of(intentions) == faults_of(tls) == []


@pytest.mark.parametrize("spec", ["{action: AUDIT, rules: [{}]}", "{targetRefs: [{kind: GatewayClass, name: a}]}"])
def test_a_policy_that_denies_nothing_in_mesh_has_no_fallback(spec):
    (wanted,) = wanted_in(cluster_of(("AuthorizationPolicy", "istio-system/a", spec)))
    assert len(wanted.candidates) == 1


@pytest.mark.parametrize("host", ["*.shop.svc.cluster.local", "*.local", "*"])
def test_a_destination_rule_for_many_services_is_accepted(host):
    cluster = cluster_of(
        ("DestinationRule", "shop/a", f"{{host: '{host}', trafficPolicy: {{tls: {{mode: ISTIO_MUTUAL}}}}}}")
    )
    (wanted,) = wanted_in(cluster)
    assert not faults_of(wanted.candidates[0].manifest)
    assert host_problems("DestinationRule", *cluster.of("DestinationRule").values(), cluster) == []


def test_the_chart_permits_each_kind_and_defines_those_of_consul():
    text = "".join((CHART / "templates" / name).read_text() for name in ("controller-rbac.yaml", "_helpers.tpl"))
    roles = text.replace('"', " ").replace(":", " ").splitlines()
    for kind in (*WATCHED.values(), *UNSUPPORTED.values()):
        assert any({kind.group, kind.api, kind.latest.plural} <= set(line.split()) for line in roles), kind
    defined = {one["metadata"]["name"] for one in yaml.safe_load_all((CHART / "crds/consul.yaml").read_text())}
    assert defined == {kind.definition for kind in FOLLOWED.values() if kind.api == "consul"}


def select_with_bug(monkeypatch, cluster, name):
    def wanted_for(kind, resource, *others, original=selection.wanted_for):
        return 1 / 0 if resource.key.name == name else original(kind, resource, *others)

    monkeypatch.setattr(selection, "wanted_for", wanted_for)
    return selection.select(cluster, GatewayObjects(cluster), lambda _origin: suppress(ZeroDivisionError))


@pytest.mark.parametrize("kind", sorted(WATCHED))
def test_an_object_of_any_kind_that_triggers_a_bug_blocks_no_other_and_loses_no_secret(monkeypatch, kind):
    cluster = cluster_of(CLASS, EDGE, (kind, "shop/bad", "{}"), ("VirtualService", "shop/good", "{hosts: [api]}"))
    wanted = select_with_bug(monkeypatch, cluster, "bad")
    assert {entry.origin.key.name for entry in wanted if entry.rejection and not entry.candidates} == {"bad"}
    assert "good" in {entry.origin.key.name for entry in wanted if entry.entry}
    assert not credentials_in(wanted, cluster)
    assert settled_kinds(cluster) - selection.deletable_kinds(wanted, cluster) == {"Secret", "ConfigMap", "Namespace"}


def test_only_the_merged_intentions_that_would_lack_a_failing_objects_denials_stay_as_they_are(monkeypatch):
    spec = "{{destination: {{name: {}}}, sources: [{{name: web, action: deny}}]}}".format
    destinations = {"shop/bad": "api", "shop/same": "api", "mesh-system/operators": "api_shop", "bank/other": "vault"}
    cluster = cluster_of(*(("ServiceIntentions", name, spec(service)) for name, service in destinations.items()))
    wanted = select_with_bug(monkeypatch, cluster, "bad")
    assert [entry.origin.key.name for entry in wanted if entry.candidates] == ["other"]
