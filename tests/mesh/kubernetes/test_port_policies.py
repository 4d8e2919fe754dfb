"""The policies that keep a webhook's port closed, and the notes of those that an open port bypasses."""

import pytest
from msgspec.structs import replace

from mesh.kubernetes.intention_gaps import pod_group
from mesh.kubernetes.kinds import Key
from mesh.kubernetes.objects import Metadata
from mesh.kubernetes.outsiders.api_server import ApiCall
from mesh.kubernetes.outsiders.port_policies import bypass_notes, port_policies
from mesh.kubernetes.resources.kinds import Resource
from tests.support.sidecars.kubernetes import Cluster, replica, service

HOOK = service("hook", {"name": "https", "port": 443, "targetPort": 9443})
METRICS = service("metrics", {"name": "http", "port": 80, "targetPort": 9090})
SELECTOR = {"selector": {"matchLabels": {"tier": "a"}}}
STRICT = {"mtls": {"mode": "STRICT"}}
PEER, POLICY = "PeerAuthentication", "AuthorizationPolicy"


def policies(kind, spec, namespace="shop", name="p", **annotations):
    resource = Resource(metadata=Metadata(name=name, namespace=namespace, annotations=annotations), spec=spec)
    return [*port_policies({kind: {resource.key: resource}})]


def target(name):
    return {"targetRefs": [{"kind": "Service", "name": name}]}


def at(port):
    return {"rules": [{"to": [{"operation": {"ports": [str(port)]}}]}]}


def webhook(given, hook=HOOK, **config):
    cluster = Cluster(hook, METRICS, replica("p"), open_api_server_ports=True, **config)
    cluster.index.set_api_calls({Key("shop", "hook"): (ApiCall(port=443, origin="a webhook"),)})
    cluster.index.set_policies(given)
    return cluster


def notes(cluster, given):
    placement = cluster.placement("p")
    group = pod_group(placement.pod, placement.workload)
    return [*bypass_notes(given, [(str(group), port) for port in group.open_ports]).values()]


@pytest.mark.parametrize(
    "given",
    [
        policies(PEER, SELECTOR | STRICT),
        policies(PEER, SELECTOR | {"portLevelMtls": {"9443": {"mode": "STRICT"}}}),
        policies(POLICY, SELECTOR, "istio-system"),
        policies(POLICY, SELECTOR) + policies(POLICY, at(9090), name="all"),
        policies(POLICY, SELECTOR),
        policies(POLICY, SELECTOR | at(9090)),
        policies(POLICY, SELECTOR | {"action": "DENY"} | at(9443)),
        policies(POLICY, SELECTOR | {"action": "DENY", "rules": "invalid"}),
        policies(POLICY, target("hook") | {"rules": [{"from": [{"source": {"namespaces": ["shop"]}}]}]}),
    ],
)
def test_a_policy_for_the_workload_closes_a_webhook_unless_the_port_is_annotated(given):
    assert not webhook(given, api_server_sources=("10.0.0.0/8",)).placement("p").workload.api_server_ports
    cluster = webhook(given)
    assert (cluster.placement("p").workload.open_ports, notes(cluster, given)) == ((), [])
    (change,) = cluster.index.set_policies(())
    assert change.after.workload.open_ports == (9443,)
    annotated = webhook(given, replace(HOOK, metadata=replace(HOOK.metadata, annotations={"mesh/open-ports": "443"})))
    assert annotated.placement("p").workload.open_ports == (9443,)
    assert "port 9443 of Deployment shop/back" in notes(annotated, given)[0]


@pytest.mark.parametrize(
    ("given", "is_bypassed"),
    [
        (policies(PEER, STRICT), True),
        (policies(PEER, STRICT, "istio-system"), True),
        (policies(POLICY, {}), True),
        (policies(POLICY, {"selector": {"matchLabels": {"namespace": "shop"}}}, "istio-system"), True),
        (policies(PEER, SELECTOR | STRICT, "other"), False),
        (policies(PEER, SELECTOR | STRICT, "istio-system"), False),
        (policies(POLICY, SELECTOR) + policies(POLICY, at(9443), name="all"), False),
        (policies(PEER, SELECTOR | STRICT | {"portLevelMtls": {"9443": {"mode": "PERMISSIVE"}}}), False),
        (policies(PEER, {"selector": {"matchLabels": {"tier": "b"}}} | STRICT), False),
        (policies(POLICY, target("metrics")), False),
        (policies(POLICY, SELECTOR | at(9443)), False),
        (policies(POLICY, SELECTOR | {"rules": [{}]}), False),
        (policies(POLICY, SELECTOR | {"action": "DENY"} | at(9090)), False),
        (policies(POLICY, SELECTOR, **{"istio.io/dry-run": "true"}), False),
    ],
)
def test_any_other_policy_leaves_a_webhook_open_and_reports_it_if_it_is_bypassed(given, is_bypassed):
    cluster = webhook(given)
    assert cluster.placement("p").workload.open_ports == (9443,)
    assert ["port 9443 of Deployment shop/back" in note for note in notes(cluster, given)] == [True] * is_bypassed
