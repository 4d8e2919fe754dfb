"""A pod's settings, from the labels and annotations of Mesh, Istio and Consul."""

import random
from ipaddress import ip_address, ip_network

import msgspec
import pytest

from mesh.errors import ConfigError
from mesh.kubernetes.controller_config import ControllerConfig, InjectionConfig
from mesh.kubernetes.objects import Metadata, Object, Pod
from mesh.kubernetes.pod_settings import keys, pod_settings, values
from mesh.kubernetes.settings import DeclaredUpstream, Exclusions, SidecarResources

BOTH = ControllerConfig(modes=("node", "sidecar"))
FOLLOWING = ControllerConfig(modes=("node", "sidecar"), injection=InjectionConfig(follow_labels_of=("istio", "consul")))
NODE, SIDECAR, NONE = ({"mesh/mode": mode} for mode in ("node", "sidecar", "none"))
ISTIO, AMBIENT = {"istio-injection": "enabled"}, {"istio.io/dataplane-mode": "ambient"}
INJECT, CONSUL, TRAFFIC = "sidecar.istio.io/inject", "consul.hashicorp.com/", "traffic.sidecar.istio.io/"


def read(annotations=(), *, labels=(), namespace=SIDECAR, defaults=(), config=BOTH, is_new=True, within="shop", **spec):
    metadata = {"namespace": within, "labels": dict(labels), "annotations": dict(annotations)}
    spec = {"containers": [{"name": "app", "ports": [{"name": "db", "containerPort": 5432}]}], **spec}
    owner = Object(metadata=Metadata(name=within, labels=dict(namespace), annotations=dict(defaults)))
    return pod_settings(msgspec.convert({"metadata": metadata, "spec": spec}, Pod), owner, config, is_new=is_new)


def only_problem(settings):
    (problem,) = settings.problems
    return problem


@pytest.mark.parametrize(
    ("namespace", "labels", "annotations", "mode"),
    [
        ({}, {}, {}, None),
        (NODE, {}, {}, "node"),
        (NODE, SIDECAR, {}, "sidecar"),
        (SIDECAR, NONE, {}, None),
        (NONE, NODE, {}, "node"),
        (ISTIO, {}, {}, "sidecar"),
        (ISTIO, NONE, {}, None),
        (ISTIO | NODE, {}, {}, "node"),
        (ISTIO | NONE, {}, {}, None),
        (ISTIO | AMBIENT, {}, {}, "sidecar"),
        (ISTIO | AMBIENT, {INJECT: "false"}, {}, "node"),
        (ISTIO, {INJECT: "false"}, {}, None),
        (ISTIO, {}, {INJECT: "false"}, None),
        (ISTIO, {INJECT: "true"}, {INJECT: "false"}, "sidecar"),
        (SIDECAR, {INJECT: "false"}, {}, None),
        ({}, {INJECT: "true"}, {}, "sidecar"),
        ({}, {}, {INJECT: "true"}, None),
        ({"istio-injection": "disabled"}, {INJECT: "true"}, {}, None),
        (SIDECAR | {"istio-injection": "disabled"}, {INJECT: "true"}, {}, "sidecar"),
        ({"istio.io/rev": "stable"}, {}, {}, "sidecar"),
        (AMBIENT, {}, {}, "node"),
        ({}, AMBIENT, {}, "node"),
        (AMBIENT, {"istio.io/dataplane-mode": "none"}, {}, None),
        ({}, {}, {f"{CONSUL}connect-inject": "True"}, "sidecar"),
        (SIDECAR, {}, {f"{CONSUL}connect-inject": "false"}, None),
    ],
)
def test_labels_select_the_mode(namespace, labels, annotations, mode):
    settings = read(annotations, labels=labels, namespace=namespace, config=FOLLOWING)
    assert (settings.mode, settings.problems) == (mode, ())


def test_the_pods_of_another_mesh_are_left_alone_by_default():
    annotations = {f"{CONSUL}connect-inject": "true", "proxy.istio.io/config": "{}"}
    settings = read(annotations, labels={INJECT: "true"}, namespace=ISTIO | AMBIENT)
    assert (settings.mode, settings.problems) == (None, ())


def test_an_opt_out_that_is_not_followed_is_reported():
    settings = read(labels={INJECT: "false"})
    assert settings.mode == "sidecar"
    assert "injection.followLabelsOf lacks istio" in only_problem(settings)


@pytest.mark.parametrize(
    ("options", "mode", "problem"),
    [
        ({"labels": {"mesh/mode": "non"}}, "node", "use node, sidecar or none"),
        ({"namespace": NODE, "config": ControllerConfig(modes=("sidecar",))}, "sidecar", "node mode is not installed"),
        ({"config": ControllerConfig(modes=("node",))}, "node", "sidecar mode is not installed"),
        ({"is_new": False}, "node", "created before it was selected"),
        ({"is_new": False, "config": ControllerConfig(modes=("sidecar",))}, None, "Recreate it"),
        ({"labels": {INJECT: "flase"}, "config": FOLLOWING}, "sidecar", 'is not "true" or "false"'),
        ({"hostNetwork": True}, None, "hostNetwork"),
        ({"initContainers": [{"name": "istio-proxy"}]}, None, "the container istio-proxy"),
        ({"annotations": {"mesh/service": ""}, "initContainers": [{"name": "mesh"}]}, None, "the container mesh."),
        ({"within": "kube-system"}, None, "must be able to start without Mesh"),
        ({"namespace": {"mesh/mod": "node"}}, None, "did you mean mesh/mode?"),
        ({"namespace": {}, "annotations": NODE}, None, "make it a pod label or a namespace label"),
        ({"namespace": NODE, "annotations": {"mesh/transparent-proxy": "false"}}, "node", "always redirects"),
    ],
)
def test_a_selection_that_cannot_be_followed_names_the_cause(options, mode, problem):
    settings = read(**options)
    assert (settings.mode, settings.is_transparent) == (mode, True)
    assert problem in only_problem(settings)


def test_a_container_with_a_common_name_is_not_taken_for_a_proxy():
    assert read(initContainers=[{"name": "envoy-sidecar"}, {"name": "mesh"}]).mode == "sidecar"


def test_a_pod_keeps_its_sidecar_when_the_labels_change():
    assert read(namespace=NODE, labels=NONE, is_new=False, initContainers=[{"name": "mesh-sidecar"}]).mode == "sidecar"


@pytest.mark.parametrize(
    ("key", "value", "advice"),
    [
        ("mesh/exclude-inbound-port", "80", "did you mean mesh/exclude-inbound-ports?"),
        ("mesh.io/upstreams", "api:1", "did you mean mesh/upstreams?"),
        ("traffic.sidecar.istio.oi/excludeInboundPorts", "80", f"did you mean {TRAFFIC}excludeInboundPorts?"),
        (f"{CONSUL}connect-service-upstream", "api:1", f"did you mean {CONSUL}connect-service-upstreams?"),
        (f"{CONSUL}connect-service-port", "80", "targetPort"),
        (f"{TRAFFIC}excludeInterfaces", "eth0", "does not support it"),
        (f"{TRAFFIC}includeInboundPorts", "", "all ports are redirected"),
        (f"{TRAFFIC}includeOutboundIPRanges", "10.0.0.0/8,11.0.0/8", "'11.0.0/8' is not an IP address"),
        ("sidecar.istio.io/interceptionMode", "TPROXY", "only REDIRECT and NONE"),
        ("config.linkerd.io/skip-inbound-ports", "80", "use mesh/exclude-inbound-ports"),
        ("mesh/exclude-inbound-ports", "*", "not a port number"),
        ("mesh/exclude-outbound-cidrs", "fe80::1%a }", "not an IP address"),
        ("mesh/transparent-proxy", "of", 'not "true" or "false"'),
        ("mesh/sidecar-memory-limit", "1GB", "not a quantity"),
        ("mesh/upstreams", "prepared_query:1234", "prepared_query:NAME:PORT"),
        ("mesh/upstreams", "api.svc.east.peer:1234:dc2", "either one valid peer"),
        ("mesh/upstreams", "api.shop.team:1234", "admin partitions"),
        ("mesh/upstreams", "api.svc.shop:1234", "is not an upstream"),
        ("mesh/upstreams", "api:15001", "the proxy uses ports"),
    ],
)
def test_an_annotation_without_effect_is_reported_and_changes_nothing(key, value, advice):
    settings = read({key: value})
    assert key in only_problem(settings)
    assert advice in only_problem(settings)
    assert msgspec.structs.replace(settings, problems=()) == read()


def test_keys_of_other_tools_are_not_reported():
    labels = {"app": "web", "mesh": "true", "service.istio.io/canonical-name": "web", "pod-template-hash": "1"}
    assert read({"prometheus.io/port": "80"}, labels=labels).problems == ()


@pytest.mark.parametrize("spelling", [0, 1, -1])
def test_every_product_has_the_same_settings(spelling):
    given = {
        "identity": "web",
        "upstreams": "api:9191, pg.svc.default.ns.dc2.dc:db,",
        "exclude-inbound-ports": "81, 82,81",
        "exclude-outbound-ports": "25",
        "exclude-outbound-cidrs": "10.1.2.3/8,fd00::1",
        "exclude-uids": "0",
        "rewrite-probes": "false",
        "sidecar-cpu-request": "0.2",
        "sidecar-memory-limit": "1Gi",
    }
    settings = read({keys.SETTINGS[setting][spelling]: value for setting, value in given.items()})
    assert (settings.problems, settings.service, settings.rewrites_probes) == ((), "web", False)
    assert settings.upstreams == (DeclaredUpstream("api_shop", 9191), DeclaredUpstream("pg", 5432, "dc2"))
    assert settings.exclusions == Exclusions((81, 82), (25,), ("10.0.0.0/8", "fd00::1/128"), (0,))
    assert settings.resources == SidecarResources({"cpu": "0.2", "memory": "128Mi"}, {"memory": "1Gi"})


def test_the_transparent_proxy_can_be_turned_off():
    assert not read({"sidecar.istio.io/interceptionMode": "NONE"}).is_transparent
    assert not read(namespace=SIDECAR | {f"{CONSUL}transparent-proxy": "false"}).is_transparent
    assert not read(defaults={"mesh/transparent-proxy": "false"}).is_transparent
    assert read({f"{CONSUL}transparent-proxy": "true"}, defaults={"mesh/transparent-proxy": "false"}).is_transparent


def test_a_typo_does_not_fall_back_to_a_default_without_redirection():
    config = ControllerConfig(modes=("sidecar",), injection=InjectionConfig(transparent_proxy=False))
    assert not read(config=config).is_transparent
    assert read({"mesh/transparent-proxy": "ture"}, config=config).is_transparent


def test_of_two_annotations_for_one_setting_the_second_is_reported():
    settings = read({"mesh/exclude-inbound-ports": "81", f"{TRAFFIC}excludeInboundPorts": "82"})
    assert settings.exclusions.inbound_ports == (81,)
    assert "mesh/exclude-inbound-ports takes precedence" in only_problem(settings)


def test_included_networks_do_not_exempt_included_ports():
    settings = read({f"{TRAFFIC}includeOutboundIPRanges": "", f"{TRAFFIC}includeOutboundPorts": "80"})
    assert (settings.exclusions, len(settings.problems)) == (Exclusions(), 2)


def test_two_upstreams_cannot_share_a_port():
    settings = read({"mesh/upstreams": "api:1,db:1"})
    assert settings.upstreams == (DeclaredUpstream("api_shop", 1),)
    assert "db_shop has no effect" in only_problem(settings)


def test_a_request_never_exceeds_its_limit():
    assert read({"mesh/sidecar-memory-limit": "64Mi"}).resources.requests["memory"] == "64Mi"
    assert read({"mesh/sidecar-cpu-limit": "0"}).resources.limits == {}
    settings = read({"mesh/sidecar-cpu-request": "2", "mesh/sidecar-cpu-limit": "1500m"})
    assert settings.resources.requests["cpu"] == "1500m"
    assert "exceeds its limit" in only_problem(settings)


def test_both_forms_of_an_upstream_have_the_same_meaning():
    rng = random.Random(1)
    for _ in range(300):
        service, namespace = rng.choice(("api", "dc", "a-1")), rng.choice(("", "default", "ns", "pay"))
        port, datacenter = rng.randrange(1, 15000), rng.choice(("", "dc2"))
        plain = f"{service}{namespace and '.'}{namespace}:{port}{datacenter and ':'}{datacenter}"
        labelled = f"{service}.svc{namespace and f'.{namespace}.ns'}{datacenter and f'.{datacenter}.dc'}:{port}"
        name = service if namespace == "default" else f"{service}_{namespace or 'shop'}"
        for text in (plain, labelled):
            assert values.upstream(text, "shop", {}) == DeclaredUpstream(name, port, datacenter), text


def test_an_address_is_either_included_or_excluded():
    rng = random.Random(2)
    for _ in range(30):
        included = [ip_network((rng.getrandbits(32), rng.randrange(33)), strict=False) for _ in range(rng.randrange(4))]
        excluded = [ip_network(one) for one in values.other_networks(",".join(map(str, included)))]
        edges = [one[index] for one in included + excluded for index in (0, -1)]
        for address in (*edges, ip_address("fd00::1"), ip_address(rng.getrandbits(32))):
            assert any(address in one for one in included) != any(address in one for one in excluded)


def test_random_values_are_parsed_or_reported():
    rng = random.Random(3)
    words = ("api", "svc", "ns", ".", ".", ":", ",", "80", "0", "/", "8", "-", " ", "\n", "\ud800", "٣", "Mi", "e", "%")
    names = [key for spellings in keys.SETTINGS.values() for key in spellings] + [keys.ISTIO_INCLUDED_NETWORKS]
    for _ in range(1000):
        settings = read({key: "".join(rng.choices(words, k=rng.randrange(6))) for key in rng.sample(names, 3)})
        assert settings.mode == "sidecar"
        assert all(problem.isascii() and problem.isprintable() for problem in settings.problems)
        assert all(0 < port < 65536 for port in settings.exclusions.inbound_ports + settings.exclusions.outbound_ports)


def test_a_list_has_a_limit():
    with pytest.raises(ConfigError, match="more than 256"):
        values.items("1," * 257)


def test_included_networks_cannot_expand_without_limit():
    settings = read({keys.ISTIO_INCLUDED_NETWORKS: ",".join(f"{number:x}::1" for number in range(1, 257))})
    assert settings.exclusions == Exclusions()
    assert "more than 1024 networks" in only_problem(settings)
