"""Registrations in the catalog: which indexes each moves, which are refused, and what readers find then."""

import pytest

from mesh.model.catalog import Node, Proxy, Service
from mesh.model.check import Check
from mesh.model.command import Applied, Deregister, Register
from mesh.model.query import (
    GetCaRoots,
    GetKv,
    GetNodeServices,
    ListKv,
    ListNodeChecks,
    ListNodes,
    ListServiceChecks,
    ListServiceHealth,
    ListServiceNodes,
    ListServices,
)
from mesh.state.queries import run

NODE = Node("n1", "10.0.0.1", node_id="11111111-0000-0000-0000-000000000000")


WEB = Service("web", "web-1", port=80)


API = Service("api", "api-1", port=81)


def test_index_of_an_empty_state_is_never_zero(log):
    for query in (ListNodes(), ListServices(), ListServiceHealth("web"), GetKv("a"), ListKv(""), GetCaRoots()):
        assert log.index_of(query) == 1


def test_an_identical_registration_changes_no_index(log):
    command = Register(NODE, WEB, (Check("n1", "c", "c", service_id="web-1", status="passing"),))
    log.apply(command)
    before = log.fsm.state_hash()
    assert log.apply(command) == Applied(2)
    assert log.fsm.state_hash() == before
    assert [log.index_of(query) for query in (ListNodes(), ListServices(), ListServiceHealth("web"))] == [1, 1, 1]


def test_registration_keeps_the_create_index(log):
    log.apply(Register(NODE, WEB))
    log.apply(Register(NODE, Service("web", "web-1", port=8080)))
    (row,) = run(log.store, ListServiceNodes("web")).value
    assert (row.service.port, row.service.create_index, row.service.modify_index) == (8080, 1, 2)


def test_a_change_of_one_service_keeps_the_index_of_another(log):
    log.apply(Register(NODE, WEB))
    log.apply(Register(NODE, API))
    assert log.index_of(ListServiceHealth("web")) == 1
    assert log.index_of(ListServiceHealth("api")) == 2
    assert log.index_of(ListServices()) == 2


def test_a_removed_service_has_the_index_of_the_last_service_removal(log):
    log.apply(Register(NODE, WEB))
    log.apply(Register(NODE, API))
    log.apply(Deregister("n1", service_id="web-1"))
    log.apply(Register(NODE, Service("api", "api-1", port=99)))
    assert log.index_of(ListServiceHealth("web")) == 3
    assert log.index_of(ListServiceHealth("never-there")) == 3
    assert log.index_of(ListServiceHealth("api")) == 4


def test_losing_one_of_two_instances_does_not_remove_the_service(log):
    log.apply(Register(NODE, WEB))
    log.apply(Register(NODE, Service("web", "web-2")))
    log.apply(Deregister("n1", service_id="web-2"))
    assert log.store.catalog.indexes.extinction == 0
    assert log.index_of(ListServiceHealth("web")) == 3


def test_a_node_check_raises_the_index_of_every_service_on_the_node(log):
    log.apply(Register(NODE, WEB))
    log.apply(Register(Node("n2", "10.0.0.2"), API))
    log.apply(Register(NODE, None, (Check("n1", "serfHealth", "s", status="critical"),), skip_node_update=True))
    assert log.index_of(ListServiceHealth("web")) == 3
    assert log.index_of(ListServiceHealth("api")) == 2


def test_changed_node_moves_the_index_of_its_services_but_not_of_the_services_table(log):
    log.apply(Register(NODE, WEB))
    log.apply(Register(Node("n1", "10.9.9.9", node_id=NODE.node_id)))
    assert log.index_of(ListServiceHealth("web")) == 2
    assert log.index_of(ListServices()) == 1
    assert log.index_of(ListNodes()) == 2


def test_names_of_nodes_and_services_ignore_case(log):
    log.apply(Register(NODE, WEB, (Check("n1", "c", "c"),)))
    assert run(log.store, GetNodeServices("N1")).value.node.node == "n1"
    assert len(run(log.store, ListServiceHealth("WEB")).value) == 1
    assert len(run(log.store, ListNodeChecks("N1")).value) == 1
    log.apply(Register(Node("N1", "10.0.0.1", node_id=NODE.node_id)))
    assert log.index_of(ListNodes()) == 1
    log.apply(Deregister("N1", service_id="WEB-1"))
    assert run(log.store, ListServices()).value == {}


def test_skip_node_update_keeps_the_row(log):
    log.apply(Register(NODE))
    log.apply(Register(Node("n1", "10.7.7.7"), WEB, skip_node_update=True))
    assert run(log.store, ListNodes()).value[0].address == "10.0.0.1"


def test_registration_that_is_not_valid_changes_nothing(log):
    log.apply(Register(NODE))
    orphan = Check("n2", "c", "c", service_id="nope")
    assert log.rejection(Register(Node("n2", "10.0.0.2"), WEB, (orphan,))) == "Missing service registration"
    assert log.rejection(Register(NODE, WEB, (Check("other", "c", "c"),))) == (
        'check node "other" does not match node "n1"'
    )
    assert "Must provide node" in log.rejection(Register(Node("", "10.0.0.1")))
    assert "SkipNodeUpdate" in log.rejection(Register(Node("n3", "")))
    assert "service name" in log.rejection(Register(NODE, Service("", "x")))
    assert "ID" in log.rejection(Register(NODE, Service("x", "")))
    assert "DestinationServiceName" in log.rejection(Register(NODE, Service("p", "p", kind="connect-proxy")))
    wild = Service("p", "p", kind="connect-proxy", proxy=Proxy("*"))
    assert "wildcard" in log.rejection(Register(NODE, wild))


@pytest.mark.parametrize("strange", ["a\x1b[2J", "a\nb", "a\x00", "\x9b2J", "\x7f"])
def test_control_characters_in_names_and_addresses_are_rejected(log, strange):
    for command in (
        Register(Node(strange, "10.0.0.1")),
        Register(Node("n1", strange)),
        Register(Node("n1", "10.0.0.1", node_id=strange)),
        Register(NODE, Service(strange, "x")),
        Register(NODE, Service("x", strange)),
        Register(NODE, Service("x", "x", address=strange)),
        Register(NODE, None, (Check("n1", strange, "c"),)),
    ):
        assert "contains control characters" in log.rejection(command)


def test_live_node_keeps_its_name_against_another_node_id(log):
    log.apply(Register(NODE, None, (Check("n1", "serfHealth", "s", status="passing"),)))
    usurper = Node("N1", "10.0.0.9", node_id="22222222-0000-0000-0000-000000000000")
    assert "is reserved by node" in log.rejection(Register(usurper))
    log.apply(Register(NODE, None, (Check("n1", "serfHealth", "s", status="critical"),)))
    assert log.apply(Register(usurper)) == Applied(4)
    assert run(log.store, ListNodes()).value[0].node_id == usurper.node_id


def test_node_with_a_new_name_leaves_the_old_one_with_all_that_was_on_it(log):
    log.apply(Register(NODE, WEB, (Check("n1", "c", "c"),)))
    log.apply(Register(Node("renamed", "10.0.0.1", node_id=NODE.node_id)))
    assert [node.node for node in run(log.store, ListNodes()).value] == ["renamed"]
    assert run(log.store, ListServices()).value == {}
    assert run(log.store, ListNodeChecks("n1")).value == ()


def test_deregistering_a_node_takes_its_services_and_checks(log):
    log.apply(Register(NODE, WEB, (Check("n1", "c", "c"), Check("n1", "w", "w", service_id="web-1"))))
    log.apply(Deregister("n1"))
    assert run(log.store, ListNodes()).value == ()
    assert run(log.store, ListServiceHealth("web")).value == ()
    assert run(log.store, ListNodeChecks("n1")).value == ()
    assert run(log.store, GetNodeServices("n1")).value is None
    assert log.index_of(GetNodeServices("n1")) == 2


def test_deregistering_a_missing_object_succeeds_and_moves_no_index(log):
    log.apply(Register(NODE))
    before = log.fsm.state_hash()
    for command in (Deregister("n9"), Deregister("n1", service_id="x"), Deregister("n1", check_id="x")):
        assert isinstance(log.apply(command), Applied)
    assert log.fsm.state_hash() == before


def test_check_of_a_service_carries_its_name_and_tags_also_after_they_change(log):
    log.apply(Register(NODE, Service("web", "web-1", tags=("v1",)), (Check("n1", "c", "c", service_id="web-1"),)))
    (check,) = run(log.store, ListServiceChecks("web")).value
    assert (check.service_name, check.service_tags) == ("web", ("v1",))
    log.apply(Register(NODE, Service("shop", "web-1", tags=("v2",))))
    (check,) = run(log.store, ListServiceChecks("shop")).value
    assert (check.service_name, check.service_tags, check.modify_index) == ("shop", ("v2",), 2)
    assert run(log.store, ListServiceChecks("web")).value == ()


def test_health_of_an_instance_has_the_checks_of_its_node_and_its_own_only(log):
    checks = (
        Check("n1", "serfHealth", "s", status="passing"),
        Check("n1", "w", "w", service_id="web-1", status="passing"),
    )
    log.apply(Register(NODE, WEB, checks))
    log.apply(Register(NODE, API, (Check("n1", "a", "a", service_id="api-1", status="critical"),)))
    (row,) = run(log.store, ListServiceHealth("web", passing_only=True)).value
    assert [check.check_id for check in row.checks] == ["serfHealth", "w"]
    assert run(log.store, ListServiceHealth("api", passing_only=True)).value == ()


def test_connect_reads_find_sidecars_and_native_instances(log):
    sidecar = Service("web-sidecar-proxy", "web-1-sidecar-proxy", kind="connect-proxy", proxy=Proxy("web"))
    log.apply(Register(NODE, WEB))
    log.apply(Register(NODE, sidecar, (Check("n1", "s", "s", service_id="web-1-sidecar-proxy"),)))
    log.apply(Register(Node("n2", "10.0.0.2"), Service("web", "native", connect_native=True)))
    rows = run(log.store, ListServiceHealth("web", connect=True)).value
    assert [row.service.service_id for row in rows] == ["web-1-sidecar-proxy", "native"]
    assert [check.check_id for check in rows[0].checks] == ["s"]
    log.apply(
        Register(NODE, Service("web-sidecar-proxy", sidecar.service_id, kind="connect-proxy", proxy=Proxy("api")))
    )
    assert [row.service.service_id for row in run(log.store, ListServiceNodes("web", connect=True)).value] == ["native"]
    assert log.index_of(ListServiceNodes("web", connect=True)) == 4
