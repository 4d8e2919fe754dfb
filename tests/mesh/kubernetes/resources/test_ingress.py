"""The Ingresses that the controller stores, their Secrets, their status, and the webhook's verdict on them."""

import json

import msgspec
import pytest

from agent.common.definitions.owned import read_owned
from mesh.kubernetes.controller_config import ControllerConfig
from mesh.kubernetes.gateways.exposure import Exposure
from mesh.kubernetes.kinds import Key
from mesh.kubernetes.objects import ConfigMap, Metadata, Object, Service, ServiceSpec
from mesh.kubernetes.resources.cluster import Origin
from mesh.kubernetes.resources.conditions import Report
from mesh.kubernetes.resources.credentials import credentials_in
from mesh.kubernetes.resources.gateway_api import GatewayObjects
from mesh.kubernetes.resources.ingress_status import ingress_warnings
from mesh.kubernetes.resources.ledger import Outcome
from mesh.kubernetes.resources.selection import settled_kinds
from mesh.kubernetes.resources.status import Statuses
from mesh.kubernetes.resources.validation import ValidationResult, Write, validate
from mesh.model.config.config_entry import ConfigEntry
from mesh.rules.gateways.gateway_api.references import References
from mesh.rules.gateways.ingress.sites import Ingress
from mesh.rules.resources.document import document_of
from tests.mesh.kubernetes.resources.clusters import cluster_of, faults_of, key_of, wanted_in

NGINX = "nginx.ingress.kubernetes.io/"
DEFAULT = {"ingressclass.kubernetes.io/is-default-class": "true"}
API = {"service": {"name": "api", "port": {"number": 80}}}
WEB = Key("shop", "web")
INVALID = {f"{NGINX}permanent-redirect": "nowhere"}
READY = Exposure((("IPAddress", "10.0.0.1"), ("Hostname", "lb.example.com")))


def ingress_class(name, annotations=(), controller="mesh/gateway-controller", **spec):
    return "IngressClass", name, {"controller": controller, **spec}, dict(annotations)


def ingress(class_name=None, annotations=(), **spec):
    named = {"ingressClassName": class_name} if class_name else {}
    return "Ingress", "shop/web", {"defaultBackend": API, **named, **spec}, dict(annotations)


OWN = ingress_class("mesh")
ADOPTING = ingress_class("mesh", {"mesh/adopt-classes": "old, nginx"})
FOREIGN = ingress_class("nginx", controller="k8s.io/ingress-nginx")


def cluster(*objects, **options):
    found = cluster_of(*((kind, name, json.dumps(spec)) for kind, name, spec, _ in objects), **options)
    for kind, name, _spec, annotations in (one for one in objects if one[0] in found.resources):
        one = found.of(kind)[key_of(name)]
        metadata = msgspec.structs.replace(one.metadata, annotations=annotations)
        found.resources[kind][one.key] = msgspec.structs.replace(one, metadata=metadata)
    return found


def stored(*objects):
    return {one.origin.key.name: one.candidates[0].manifest for one in wanted_in(cluster(*objects))}


@pytest.mark.parametrize(
    ("objects", "is_served"),
    [
        ((OWN, ingress("mesh")), True),
        ((OWN, ingress(None, {"kubernetes.io/ingress.class": "mesh"})), True),
        ((OWN, ingress()), False),
        ((OWN, FOREIGN, ingress("nginx")), False),
        ((OWN, ingress("unknown")), False),
        ((ingress_class("mesh", DEFAULT), ingress()), True),
        ((ingress_class("mesh", DEFAULT), (*FOREIGN[:3], DEFAULT), ingress()), False),
        ((ADOPTING, FOREIGN, ingress("nginx")), True),
        ((ADOPTING, (*FOREIGN[:3], DEFAULT), ingress()), True),
        ((ADOPTING, ingress("old")), True),
    ],
)
def test_only_the_ingresses_of_own_and_adopted_classes_are_stored(objects, is_served):
    found = stored(*objects)
    assert list(found) == ["mesh", "web"][: 1 + is_served]
    assert not any(map(faults_of, found.values()))
    assert not is_served or found["web"]["spec"]["ingressClassName"] == "mesh"
    assert GatewayObjects(cluster(*objects)).backends() == ({Key("shop", "api")} if is_served else set())


AUTH, RANGES = {"global-auth-url": "http://login/"}, {"whitelist-source-range": "10.0.0.0/8"}
REPLACING = ingress_class("mesh", {"mesh/adopt-classes": "nginx", "mesh/replaced-settings": "global-auth-url"})
CHALLENGE = {"path": "/.well-known/acme-challenge/token", "pathType": "Exact", "backend": API}


@pytest.mark.parametrize(
    ("objects", "data", "missing"),
    [
        ((ADOPTING, FOREIGN, ingress("nginx")), AUTH, "global-auth-url"),
        ((ADOPTING, ingress("old")), RANGES, "whitelist-source-range"),
        ((ADOPTING, ingress("old")), {"enable-modsecurity": "false", "use-gzip": "true"}, ""),
        ((ADOPTING, ingress("mesh")), AUTH, ""),
        ((ADOPTING, ingress_class("old", controller="traefik.io/ingress-controller"), ingress("old")), AUTH, ""),
        ((ADOPTING, ingress("old", {f"{NGINX}enable-global-auth": "false"})), AUTH, ""),
        ((ADOPTING, ingress("old", {f"{NGINX}allowlist-source-range": "10.1.0.0/16"})), RANGES, ""),
        ((ADOPTING, ingress("old", {"ingress.mesh/missing-policy": ""})), AUTH, "global-auth-url"),
        ((ADOPTING, ingress("old", defaultBackend=None, rules=[{"http": {"paths": [CHALLENGE]}}])), AUTH, ""),
        ((REPLACING, ingress("nginx")), AUTH, ""),
        ((REPLACING, ingress("nginx")), AUTH | RANGES, "whitelist-source-range"),
    ],
)
def test_an_adopted_ingress_is_disabled_without_the_global_restrictions_of_ingress_nginx(objects, data, missing):
    settings = ConfigMap(metadata=Metadata(name="controller", namespace="nginx"), data=data)
    found = cluster(*objects)._replace(nginx_config_maps={settings.key: settings})
    entry, _notes = read_owned(wanted_in(found)[-1].candidates[0].manifest, ConfigEntry("resource", "Ingress/shop/web"))
    messages = [fault.message for fault in Ingress(document_of(entry), {}, References()).disabled]
    assert [f"'s {missing} (ConfigMap nginx/controller)" in text for text in messages] == [True] * bool(missing)


def test_a_class_names_a_gateway_in_the_namespace_of_mesh_unless_it_has_parameters():
    named = ingress_class("internal", parameters={"kind": "Service", "name": "inner", "namespace": "shop"})
    gateways = [one["spec"]["parameters"] for one in stored(OWN, named).values()]
    assert [(one["namespace"], one["name"]) for one in gateways] == [("mesh-system", "ingress-mesh"), ("shop", "inner")]
    (rejected,) = wanted_in(cluster(ingress_class("other", parameters={"kind": "ConfigMap", "name": "settings"})))
    assert "spec.parameters" in rejected.rejection.message


def test_an_ingress_gives_up_its_hosts_when_its_namespace_is_being_deleted():
    ending = Object(metadata=Metadata(name="shop", deletion_timestamp="2020-01-01T00:00:00Z"))
    found = cluster(OWN, ingress("mesh"))._replace(namespaces={ending.key: ending})
    assert [one.origin.kind for one in wanted_in(found)] == ["IngressClass"]


def test_nothing_is_deleted_until_the_classes_are_known():
    assert settled_kinds(cluster(ingress("mesh"), unknown=["IngressClass"])).isdisjoint(("Ingress", "Secret"))


@pytest.mark.parametrize(
    ("class_name", "users", "expected"),
    [
        ("mesh", "users", {"shop/tls", "shop/users"}),
        ("mesh", "shop/users", {"shop/tls", "shop/users"}),
        ("mesh", "bank/users", {"shop/tls"}),
        ("mesh", "bank/granted", {"shop/tls", "bank/granted"}),
        ("nginx", "users", set()),
    ],
)
def test_only_the_secrets_of_a_served_ingress_that_it_may_use_are_read(class_name, users, expected):
    source = {"group": "networking.k8s.io", "kind": "Ingress", "namespace": "shop"}
    grant = (
        "ReferenceGrant",
        "bank/a",
        {"from": [source], "to": [{"group": "", "kind": "Secret", "name": "granted"}]},
        {},
    )
    login = {f"{NGINX}auth-type": "basic", f"{NGINX}auth-secret": users}
    found = cluster(OWN, grant, ingress(class_name, login, tls=[{"secretName": "tls"}, {}]))
    assert ("a" in stored(OWN, grant, ingress(class_name))) == bool(expected)
    assert {str(one.key) for one in credentials_in(wanted_in(found), found)} == expected


@pytest.mark.parametrize(("value", "read"), [("wild", "mesh-system/wild"), ("certs/wild", "certs/wild")])
def test_the_default_certificate_of_a_class_is_read_without_a_grant(value, read):
    found = cluster(ingress_class("mesh", {"mesh/default-certificate": value}))
    assert [str(one.key) for one in credentials_in(wanted_in(found), found)] == [read]


def test_the_annotations_of_cert_manager_are_left_to_it():
    given = {"cert-manager.io/issuer": "acme", "kubernetes.io/tls-acme": "true", f"{NGINX}use-regex": "true"}
    assert stored(OWN, ingress("mesh", given))["web"]["metadata"]["annotations"] == {f"{NGINX}use-regex": "true"}


def test_an_ingress_with_an_invalid_annotation_is_stored_with_its_routes_disabled():
    entry, _notes = read_owned(
        stored(OWN, ingress("mesh", INVALID))["web"], ConfigEntry("resource", "Ingress/shop/web")
    )
    assert "permanent-redirect" in Ingress(document_of(entry), {}, References()).disabled[0].message


@pytest.mark.parametrize(
    ("host", "entry", "names", "problem"),
    [
        ("docs.example.com.", "*.example.com", "api=docs.example.com.", ""),
        ("docs.example.com", "other.example.com", "api=docs.example.com", "needs a ServiceEntry"),
        ("localhost", "other.example.com", None, "neither a DNS name"),
    ],
)
def test_an_ingress_gets_the_hosts_of_its_external_name_services(host, entry, names, problem):
    forged = ingress("mesh", {"mesh/external-names": "api=forged.example.com"})
    found = cluster(OWN, forged, ("ServiceEntry", "shop/docs", {"hosts": [entry]}, {}))
    found.services[Key("shop", "api")] = Service(spec=ServiceSpec(type="ExternalName", external_name=host))
    own, resource = GatewayObjects(found).ingresses, found.of("Ingress")[WEB]
    manifest = own.wanted("Ingress", resource).candidates[0].manifest
    assert (manifest["metadata"]["annotations"].get("mesh/external-names"), faults_of(manifest)) == (names, [])
    assert [problem in one for one in own.backend_problems(resource)] == [True] * bool(problem)


def test_a_path_to_an_unsupported_backend_keeps_its_requests():
    path = {"path": "/files", "pathType": "Prefix", "backend": {"resource": {"kind": "Bucket", "name": "files"}}}
    given, fallback, _last = wanted_in(cluster(OWN, ingress("mesh", rules=[{"http": {"paths": [path]}}])))[1].candidates
    assert faults_of(given.manifest)
    assert not faults_of(fallback.manifest)
    assert fallback.manifest["spec"]["rules"][0]["http"]["paths"][0]["path"] == "/files"


@pytest.mark.parametrize(("odd", "accepted"), [({"path": "/a\u00a0"}, 0), ({"path": "a"}, 1), ({"later": True}, 1)])
def test_one_unusable_path_does_not_hand_the_others_to_wider_rules(odd, accepted):
    path = {"path": "/admin", "pathType": "Prefix", "backend": API}
    rules = [{"host": "shop.test", "http": {"paths": [path, path | odd]}}, {"host": "other.test"}]
    candidates = wanted_in(cluster(OWN, ingress("mesh", rules=rules)))[1].candidates
    assert [bool(faults_of(one.manifest)) for one in candidates].index(False) == accepted
    entry, _notes = read_owned(candidates[accepted].manifest, ConfigEntry("resource", "Ingress/shop/web"))
    first = Ingress(document_of(entry), {}, References()).paths[0]
    assert (first.host, first.text, first.service) == ("shop.test", "/admin", ("api", "rejected-backend")[accepted])


def report(*conditions):
    rows = [{"Type": kind, "Status": status, "Reason": "Why", "Message": "cause"} for kind, status in conditions]
    return msgspec.convert({"Conditions": rows}, Report)


@pytest.mark.parametrize(
    ("objects", "exposure", "is_written"),
    [
        ((OWN, ingress("mesh")), READY, True),
        ((OWN, ingress("mesh")), READY._replace(reason="Pending"), False),
        ((OWN, ingress("mesh")), None, False),
        ((OWN, FOREIGN, ingress("nginx")), READY, False),
        ((ADOPTING, FOREIGN, ingress("nginx")), READY, False),
        ((ADOPTING, ingress("nginx")), READY, True),
    ],
)
def test_the_status_gets_the_addresses_of_a_ready_gateway_unless_another_controller_has_the_class(
    objects, exposure, is_written
):
    found = cluster(*objects)
    outcomes = {one.origin: Outcome() for one in wanted_in(found)}
    reports = {Origin("Ingress", WEB): report(("Accepted", True))}
    statuses = Statuses(found, GatewayObjects(found), outcomes, reports, {Key("", "mesh"): exposure}.get)
    addresses = {"loadBalancer": {"ingress": [{"ip": "10.0.0.1"}, {"hostname": "lb.example.com"}]}}
    assert [fields for *_, fields in statuses.changed("now")] == [addresses] * is_written


def test_each_problem_becomes_a_warning():
    found = cluster(OWN, ingress("mesh"))
    reported = report(("Accepted", False), ("ResolvedRefs", False), ("PartiallyInvalid", True))
    own, outcome = GatewayObjects(found).ingresses, Outcome(notes=("no effect",))
    assert list(ingress_warnings(own, found.of("Ingress")[WEB], outcome, reported, ["bank"])) == [
        ("AppliedWithNotes", "no effect"),
        ("RoutesDisabled", "cause"),
        ("Why", "cause"),
        ("Why", "cause; add shop to the chart's value controller.secretNamespaces"),
        ("BackendNotFound", "Service shop/api does not exist"),
    ]


def verdict(new, *classes):
    def read(given, entry):
        return read_owned(given, ConfigEntry(*entry))[1]

    kind, name, spec, annotations = new
    metadata = {**key_of(name)._asdict(), "annotations": annotations}
    write = Write(
        uid="1", object={"apiVersion": "networking.k8s.io/v1", "kind": kind, "metadata": metadata, "spec": spec}
    )
    return validate(write, cluster(*classes), ControllerConfig(apis=("ingress",)), read)


def test_the_webhook_rejects_an_invalid_ingress_only_if_no_other_controller_has_its_class():
    assert "permanent-redirect" in verdict(ingress("mesh", INVALID), OWN).rejection
    assert (
        verdict(ingress("nginx", INVALID), OWN, FOREIGN) == verdict(ingress(None, INVALID), OWN) == ValidationResult()
    )
    shared = verdict(ingress("nginx", INVALID), ADOPTING, FOREIGN)
    assert not shared.rejection
    assert "permanent-redirect" in shared.warnings[0]
    assert verdict(ingress("mesh"), OWN) == ValidationResult()
