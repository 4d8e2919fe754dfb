"""What a caller may write and see, and that nothing can be written or asked that nobody has thought about."""

from typing import get_args

import pytest

from mesh.acl import commands, entries, results
from mesh.acl.agents import agent_authorizer
from mesh.errors import PermissionDenied
from mesh.model.catalog import Node, Service
from mesh.model.check import Check
from mesh.model.command import (
    Command,
    ConfigEntrySet,
    Deregister,
    KvDelete,
    KvSet,
    Register,
    SessionCreate,
    Transaction,
)
from mesh.model.config.config_entry import RESOURCE, ConfigEntry
from mesh.model.query import (
    GetConfigEntry,
    ListKvKeys,
    ListNodeHealth,
    ListServiceHealth,
    ListServiceNodes,
    ListServices,
    Query,
    ReadTransaction,
)
from mesh.model.session import Session
from mesh.model.transaction import CheckOperation, KvOperation, NodeOperation, ServiceOperation, SessionOperation
from mesh.names import parse_spiffe_id
from mesh.state import queries
from mesh.state.store import Store
from mesh.state.validation import ENTRY_KINDS
from tests.support.state.acl_states import DB, PROXY, WEB, authorizer_with, may, read, store_with


def test_every_command_query_and_kind_has_its_rule():
    assert set(get_args(Command)) == commands.RULED
    assert set(get_args(Query)) == results.RULED
    assert {*ENTRY_KINDS, RESOURCE} == {*entries._READ, "cluster-defaults"}  # read as proxy-defaults


def test_taking_another_services_id_needs_permission_on_both():
    store = store_with(WEB)
    taken = Register(Node("n1", "10.0.0.1"), Service("db", "w1"))
    assert not may(store, authorizer_with("service:write:db"), taken)
    assert may(store, authorizer_with("service:write:db", "service:write:web"), taken)


def test_a_proxy_needs_permission_on_its_destination_service():
    store = store_with(WEB, Register(Node("n2", "10.0.0.2")))
    assert not may(store, authorizer_with("service:write:web-sidecar-proxy"), PROXY)
    assert may(store, authorizer_with("service:write:web*"), PROXY)


def test_a_service_needs_no_permission_on_its_node_unless_that_changes():
    store = store_with(WEB)
    moved = Register(Node("n1", "10.0.0.9"), Service("web", "w2"))
    assert may(store, authorizer_with("service:write:web"), Register(Node("n1", "10.0.0.1"), Service("web", "w2")))
    assert not may(store, authorizer_with("service:write:web"), moved)
    assert may(store, authorizer_with("service:write:web", "node:write:n1"), moved)


def test_an_agent_can_keep_and_remove_its_nodes_services_but_add_none():
    store = store_with(WEB, PROXY)
    own, other = agent_authorizer("n1"), agent_authorizer("n3")
    again = Register(Node("n1", "10.0.0.1"), Service("web", "w1", port=81))
    assert may(store, own, again)
    assert not may(store, other, again)
    assert not may(store, own, Register(Node("n1", "10.0.0.1"), Service("db", "d1")))
    assert not may(store, own, Register(Node("n1", "10.0.0.1"), Service("db", "w1")))
    assert may(store, own, Deregister("n1", service_id="w1"))
    assert not may(store, other, Deregister("n1", service_id="w1"))


def test_an_agent_may_obtain_the_identities_of_its_nodes_services():
    store = store_with(WEB, PROXY)
    web = parse_spiffe_id("spiffe://x.consul/ns/default/dc/dc1/svc/web")
    commands.require_identity(store, agent_authorizer("n1"), web)
    commands.require_identity(store, agent_authorizer("n2"), web)  # a proxy before it
    with pytest.raises(PermissionDenied):
        commands.require_identity(store, agent_authorizer("n3"), web)
    with pytest.raises(PermissionDenied):
        commands.require_identity(store, authorizer_with("service:read:*"), web)
    with pytest.raises(PermissionDenied):
        commands.require_identity(
            store, agent_authorizer("n1"), parse_spiffe_id("spiffe://x.consul/agent/server/dc/dc1")
        )


def test_an_agent_may_report_remote_exec_output_but_not_start_a_job():
    own = agent_authorizer("n1")
    assert own.allows("key", "read", "_rexec/s/job")
    assert own.allows("key", "write", "_rexec/s/n1/out/00000")
    for key in (
        "_rexec/s/job",
        "_rexec/s/n2/ack",
        "_rexec/s/n1",
        "other/s/n1/ack",
        "_rexec/s/n1/job",
        "_rexec/s/n1/out/job",
    ):
        assert not own.allows("key", "write", key)
    assert not own.allows("key", "read", "app")


def test_a_key_tree_is_deleted_whole_or_not_at_all():
    store = store_with(KvSet("a/b"), KvSet("a/c"))
    assert may(store, authorizer_with("key:write:a/*"), KvDelete("a/", recurse=True))
    assert not may(store, authorizer_with("key:write:a/*", "key:read:a/b"), KvDelete("a/", recurse=True))


def test_a_router_needs_read_permission_on_its_destinations():
    body = {"Routes": [{"Destination": {"Service": "db"}}]}
    command = ConfigEntrySet(ConfigEntry("service-router", "web", body))
    assert not may(Store(), authorizer_with("service:write:web"), command)
    assert may(Store(), authorizer_with("service:write:web", "service:read:db"), command)


def test_transaction_operations_are_denied_one_by_one():
    operations = (KvOperation("set", "a"), KvOperation("set", "b"), KvOperation("get", "c"))
    refused = commands.denied_operations(Store(), authorizer_with("key:write:a"), operations)
    assert [error.position for error in refused] == [1]
    assert "lacks permission 'key:write' on \"b\"" in refused[0].reason
    assert not may(Store(), authorizer_with("key:write:a"), Transaction(operations))


def test_unauthorized_rows_are_filtered_silently():
    store = store_with(WEB, DB, PROXY)
    who = authorizer_with("service:read:web", "node:read:n1")
    assert list(read(store, who, ListServices())) == ["web"]
    assert [row.service.service for row in read(store, who, ListServiceNodes("web"))] == ["web"]
    assert read(store, who, ListServiceNodes("db")) == ()
    assert read(store, authorizer_with("service:read:web"), ListServiceHealth("web")) == ()
    (found,) = read(store, who, ListNodeHealth())
    assert ([one.service for one in found.services], len(found.checks)) == (["web"], 1)


def test_an_unfiltered_result_stays_the_same_object():
    store = store_with(WEB, DB, PROXY)
    who = authorizer_with("service:read:*", "node:read:*")
    for query in (ListServices(), ListServiceHealth("web"), ListServiceNodes("web")):
        value = queries.run(store, query).value
        assert results.filter_result(store, who, query, value) is value


def test_a_folder_is_visible_if_any_key_below_it_is():
    store = store_with(KvSet("a/x/1"), KvSet("a/y/1"), KvSet("a/z"))
    assert read(store, authorizer_with("key:read:a/x/*"), ListKvKeys("a/", "/")) == ("a/x/",)
    assert read(store, authorizer_with("key:read:a/*"), ListKvKeys("a/", "/")) == ("a/x/", "a/y/", "a/z")


def test_a_transactions_result_omits_unreadable_rows():
    store = store_with(KvSet("a", b"1"), KvSet("b", b"2"))
    query = ReadTransaction((KvOperation("get", "a"), KvOperation("get", "b")))
    assert [row.kv.key for row in read(store, authorizer_with("key:read:b"), query).rows] == ["b"]
    checked = ReadTransaction((KvOperation("check-index", "a", index=10),))
    assert [error.position for error in read(store, authorizer_with("key:read:b"), checked).errors] == [0]


def test_an_entry_is_denied_before_it_is_looked_up():
    with pytest.raises(PermissionDenied):
        read(Store(), authorizer_with("service:read:db"), GetConfigEntry("service-defaults", "web"))
    assert read(Store(), authorizer_with(), GetConfigEntry("proxy-defaults", "global")) is None


ONE_RIGHT = [
    f"{resource}:{level}:*"
    for resource in ("acl", "key", "keyring", "mesh", "node", "operator", "query", "service", "session")
    for level in ("read", "write")
] + ["intention:read:*", "intention:write:*"]

SERVICES_OWN = ({"service:read:*", "service:write:*"}, {"service:write:*"})
MESHS_OWN = (
    {"mesh:read:*", "mesh:write:*", "operator:read:*", "operator:write:*"},
    {"mesh:write:*", "operator:write:*"},  # which stands for it
)
GATEWAYS = (SERVICES_OWN[0], MESHS_OWN[1])
FOR_ALL = (set(ONE_RIGHT), MESHS_OWN[1])
KINDS = {
    **dict.fromkeys(
        ("service-defaults", "service-resolver", "service-router", "service-splitter", "service-traffic"), SERVICES_OWN
    ),
    "service-intentions": (
        {"intention:read:*", "intention:write:*", "service:read:*", "service:write:*"},
        {"intention:write:*"},
    ),
    **dict.fromkeys(("proxy-defaults", "cluster-defaults", "mesh"), FOR_ALL),
    **dict.fromkeys(("ingress-gateway", "terminating-gateway", "api-gateway", "bound-api-gateway"), GATEWAYS),
    "jwt-provider": ({"service:write:*", *MESHS_OWN[0]}, MESHS_OWN[1]),
}


@pytest.mark.parametrize("kind", sorted({*ENTRY_KINDS, RESOURCE}))
def test_each_kind_of_entry_needs_exactly_the_documented_permissions(kind):
    readers, writers = KINDS.get(kind, MESHS_OWN)
    for word in ONE_RIGHT:
        who = authorizer_with(word)
        assert entries.may_read(who, kind, "web") == (word in readers), f"{word} reads"
        assert may(Store(), who, ConfigEntrySet(ConfigEntry(kind, "web"))) == (word in writers), f"{word} writes"


NODE, SERVICE, CHECK = Node("n1", "10.0.0.1"), Service("web", "w1"), Check("n1", "c1", "c", service_id="w1")
OPERATIONS = [
    *((KvOperation(verb, "a"), {"key:write:*"}) for verb in ("set", "cas", "lock", "unlock", "delete", "delete-cas")),
    *((KvOperation(verb, "a"), {"key:write:*"}) for verb in ("delete-tree", "check-not-exists")),
    *((KvOperation(verb, "a"), {"key:read:*", "key:write:*"}) for verb in ("check-index", "check-session")),
    *((KvOperation(verb, "a"), set(ONE_RIGHT)) for verb in ("get", "get-or-empty", "get-tree")),
    *((NodeOperation(verb, NODE), {"node:write:*"}) for verb in ("set", "cas", "delete", "delete-cas")),
    *((ServiceOperation(verb, "n1", SERVICE), {"service:write:*"}) for verb in ("set", "cas")),
    *(
        (ServiceOperation(verb, "n1", SERVICE), {"service:write:*", "node:write:*"})
        for verb in ("delete", "delete-cas")
    ),
    *((CheckOperation(verb, CHECK), {"service:write:*"}) for verb in ("set", "cas")),
    *((CheckOperation(verb, CHECK), {"service:write:*", "node:write:*"}) for verb in ("delete", "delete-cas")),
    (NodeOperation("get", NODE), {"node:read:*", "node:write:*"}),
    (ServiceOperation("get", "n1", SERVICE), {"service:read:*", "service:write:*"}),
    (SessionOperation("delete", "s1"), {"session:write:*"}),
]


@pytest.mark.parametrize(("operation", "opened_by"), OPERATIONS, ids=lambda one: getattr(one, "verb", ""))
def test_each_operation_needs_the_documented_permission(operation, opened_by):
    store = store_with(WEB, SessionCreate(Session("s1", "n1")))
    passing = {word for word in ONE_RIGHT if not commands.denied_operations(store, authorizer_with(word), (operation,))}
    assert passing == opened_by
