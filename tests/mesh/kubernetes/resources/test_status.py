"""The status that each object gets."""

import msgspec
import pytest

from mesh.kubernetes.gateways.exposure import Exposure
from mesh.kubernetes.resources.cluster import Origin
from mesh.kubernetes.resources.conditions import Report
from mesh.kubernetes.resources.gateway_api import GatewayObjects
from mesh.kubernetes.resources.ledger import Outcome
from mesh.kubernetes.resources.status import Statuses
from mesh.kubernetes.resources.wanted import Rejection
from tests.mesh.kubernetes.resources.clusters import CLASS, EDGE, cluster_of, key_of, wanted_in

ROUTE = ("HTTPRoute", "shop/a", "{parentRefs: [{name: edge}], rules: [{backendRefs: [{name: api, port: 80}]}]}")
READY = Exposure((("IPAddress", "10.0.0.1"),))
STORED = Outcome()


def report(*conditions, **fields):
    """Return Mesh's status. A condition is its subject, its type, and a reason if it is false."""
    rows = [
        {"Subject": subject, "Type": kind, "Status": not reason, "Reason": next(iter(reason), kind)}
        for subject, kind, *reason in conditions
    ]
    return msgspec.convert({"Conditions": rows, **fields}, Report)


def updates(
    *objects, reports=(), outcome=STORED, exposure=READY, now="then", services=("shop/api",), findings=(), **fields
):
    cluster = cluster_of(*objects, services=services)._replace(**fields)
    outcomes = {one.origin: outcome for one in wanted_in(cluster)}
    by_origin = {Origin(kind, key_of(name)): one for (kind, name, *_), one in reports}
    statuses = Statuses(
        cluster, GatewayObjects(cluster), outcomes, by_origin, lambda _key: exposure, dict.fromkeys(outcomes, findings)
    )
    return {origin.kind: fields for origin, _resource, fields in statuses.changed(now)}


def reasons(holder):
    return {one["type"]: one["reason"] for one in holder["conditions"]}


SERVED = report(("", "Accepted"), ("", "Programmed"), ("web", "Programmed"), AttachedRoutes={"web": 2})


def test_a_gateway_is_programmed_once_it_has_an_address_and_only_that_time_changes():
    waiting = updates(CLASS, EDGE, reports=[(EDGE, SERVED)], exposure=Exposure(reason="AddressNotAssigned"))["Gateway"]
    assert reasons(waiting) == {"Accepted": "Accepted", "Programmed": "AddressNotAssigned"}
    waiting["conditions"] += ({"type": "example.com/Other"}, {"type": "OverlappingTLSConfig"})
    ready = updates(CLASS, (*EDGE, waiting), reports=[(EDGE, SERVED)], now="now")["Gateway"]
    assert [(one["type"], one.get("lastTransitionTime")) for one in ready["conditions"]] == [
        ("Accepted", "then"),
        ("Programmed", "now"),
        ("example.com/Other", None),
    ]
    assert (ready["addresses"][0]["value"], ready["listeners"][0]["attachedRoutes"]) == ("10.0.0.1", 2)
    assert "Gateway" not in updates(CLASS, (*EDGE, ready), reports=[(EDGE, SERVED)], now="later")


def test_a_gateway_counts_its_accepted_listener_sets():
    sets = [("ListenerSet", f"shop/{name}", "{parentRef: {name: edge}}") for name in "ab"]
    reports = [(EDGE, SERVED), (sets[0], SERVED), (sets[1], report(("", "Accepted", "NotAllowed")))]
    assert updates(CLASS, EDGE, *sets, reports=reports)["Gateway"]["attachedListenerSets"] == 1


def test_nothing_is_reported_until_mesh_has_responded_to_the_current_spec():
    assert updates(CLASS, EDGE, ROUTE, reports=[(EDGE, SERVED)], outcome=None).keys() == {"GatewayClass"}


@pytest.mark.parametrize(
    ("reported", "services", "expected"),
    [
        ("BackendNotFound", ("shop/api",), "ResolvedRefs"),  # a Service without pods
        ("BackendNotFound", (), "BackendNotFound"),
        ("RefNotPermitted", (), "RefNotPermitted"),  # which reveals nothing of another namespace
    ],
)
def test_a_backend_is_resolved_if_its_service_exists(reported, services, expected):
    reports = [(ROUTE, report(("shop/edge", "Accepted"), ("shop/edge", "ResolvedRefs", reported)))]
    (parent,) = updates(CLASS, EDGE, ROUTE, reports=reports, services=services)["HTTPRoute"]["parents"]
    assert reasons(parent) == {"Accepted": "Accepted", "ResolvedRefs": expected}


def test_a_route_to_a_host_that_no_service_entry_defines_is_not_resolved():
    conditions = ("shop/edge", "Accepted"), ("shop/edge", "ResolvedRefs", "BackendNotFound")
    reports = [(ROUTE, report(*conditions, UndefinedHosts=["pay.example"]))]
    resolved = updates(CLASS, EDGE, ROUTE, reports=reports)["HTTPRoute"]["parents"][0]["conditions"][1]
    assert (resolved["reason"], resolved["message"]) == ("BackendNotFound", "no ServiceEntry defines pay.example")


def test_each_service_parent_has_its_own_status():
    parents = ", ".join(f'{{group: "", kind: Service, name: api, port: {port}}}' for port in (80, 81))
    route = ("HTTPRoute", "shop/a", f"{{parentRefs: [{parents}]}}")
    for outcome, first in ((STORED, "Accepted"), (Outcome(Rejection("Invalid", "no")), "UnsupportedValue")):
        found = updates(route, outcome=outcome)["HTTPRoute"]["parents"]
        assert [reasons(one)["Accepted"] for one in found] == [first, "NoMatchingParent"]


@pytest.mark.parametrize(("name", "cause"), [("headless", "is headless"), ("alias", "ExternalName")])
def test_a_service_without_a_cluster_ip_has_no_routes(name, cause):
    services = (f"shop/{name}",)
    route = ("HTTPRoute", "shop/a", f'{{parentRefs: [{{group: "", kind: Service, name: {name}}}]}}')
    assert not wanted_in(cluster_of(route, services=services))
    (parent,) = updates(route, services=services)["HTTPRoute"]["parents"]
    assert reasons(parent)["Accepted"] == "NoMatchingParent"
    assert cause in parent["conditions"][0]["message"]
    routes = ("VirtualService", "shop/a", f"{{hosts: [{name}.shop.svc.cluster.local]}}")
    assert cause in updates(routes, services=services)["VirtualService"]["conditions"][1]["message"]
    entry = ("ServiceEntry", "shop/a", routes[2])
    assert reasons(updates(routes, entry, services=services)["VirtualService"])["PassedAnalysis"] == "PassedAnalysis"


@pytest.mark.parametrize(
    ("name", "is_synced", "cause"),
    [("headless", True, ""), ("alias", True, "ExternalName"), ("api", False, "excluded")],
)
def test_a_backend_that_cannot_be_in_the_catalog_is_not_resolved(name, is_synced, cause):
    route = (*ROUTE[:2], ROUTE[2].replace("api", name))
    reports = [(route, report(("shop/edge", "Accepted"), ("shop/edge", "ResolvedRefs", "BackendNotFound")))]
    found = updates(CLASS, EDGE, route, reports=reports, services=(f"shop/{name}",), is_synced=lambda _one: is_synced)
    resolved = found["HTTPRoute"]["parents"][0]["conditions"][1]
    assert resolved["status"] == str(not cause)
    assert cause in resolved["message"]


def test_a_route_of_another_controller_only_loses_its_mesh_parent_statuses():
    theirs = {"parentRef": {"name": "edge"}, "controllerName": "example.com/other"}
    ours = {**theirs, "controllerName": "mesh/gateway-controller"}
    assert updates(ROUTE) == updates((*ROUTE, {"parents": [theirs]})) == {}
    assert updates((*ROUTE, {"parents": [ours, theirs]})) == {"HTTPRoute": {"parents": [theirs]}}


def test_the_ancestors_of_a_backend_policy_are_the_gateways_that_call_its_target():
    policy = ("BackendTLSPolicy", "shop/a", '{targetRefs: [{group: "", kind: Service, name: api}]}')
    reports = [(policy, report(("", "Accepted"), ("", "ResolvedRefs", "BackendNotFound")))]
    (ancestor,) = updates(CLASS, EDGE, ROUTE, policy, reports=reports)["BackendTLSPolicy"]["ancestors"]
    assert ancestor["ancestorRef"]["name"] == "edge"
    assert reasons(ancestor) == {"Accepted": "Accepted", "ResolvedRefs": "ResolvedRefs"}


def test_istio_resources_report_their_notes():
    status = updates(("Sidecar", "shop/a", "{}"), outcome=Outcome(notes=("no effect",)))["Sidecar"]
    assert reasons(status) == {"Reconciled": "Reconciled", "PassedAnalysis": "Warnings"}
    assert status["observedGeneration"] == 1


def test_the_time_of_the_last_sync_does_not_change_by_itself():
    defaults = ("ServiceDefaults", "shop/a", "{}")
    status = updates(defaults)["ServiceDefaults"]
    assert status["lastSyncedTime"] == "then"
    assert updates((*defaults, status), now="now") == {}


def test_an_object_passes_only_after_its_analysis_and_a_new_leader_keeps_the_result():
    policy = ("AuthorizationPolicy", "shop/a", "{}")
    assert "PassedAnalysis" not in reasons(updates(policy, findings=None)[policy[0]])
    failed = updates(policy, findings=("it matches nothing",))[policy[0]]
    assert failed["conditions"][1]["message"] == "it matches nothing"
    assert not updates((*policy, failed), findings=None)
    assert reasons(updates((*policy, failed))[policy[0]])["PassedAnalysis"] == "PassedAnalysis"


def test_a_route_has_the_condition_of_the_analysis_only_while_it_has_findings():
    route = ("HTTPRoute", "shop/a", "{parentRefs: [{group: '', kind: Service, name: api}]}")
    failed = updates(route, findings=("it is never reached",))["HTTPRoute"]
    assert reasons(failed["parents"][0])["PassedAnalysis"] == "Warnings"
    assert "PassedAnalysis" not in reasons(updates((*route, failed))["HTTPRoute"]["parents"][0])
