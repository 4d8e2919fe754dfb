"""Writes on their way to the Raft log: none gets there without a permission, and none reaches past its permission."""

from typing import get_args

import msgspec
import pytest

from mesh.acl import commands
from mesh.acl.admission import command_to_append
from mesh.acl.agents import agent_authorizer
from mesh.acl.authorizer import ALLOW_ALL, AclAuthorizer
from mesh.acl.usage import Usage
from mesh.errors import PermissionDenied
from mesh.gossip.coordinate import Coordinate
from mesh.model import command as c
from mesh.model.autopilot import AutopilotConfig
from mesh.model.catalog import Node, Proxy, Service
from mesh.model.check import Check
from mesh.model.config.config_entry import ConfigEntry
from mesh.model.coordinate import NodeCoordinate
from mesh.model.intentions.intention import Intention
from mesh.model.prepared_query import PreparedQuery, ServiceQuery, Template
from mesh.model.query import ReadTransaction
from mesh.model.remote.peering import Peering
from mesh.model.remote.remotes import Origin, RemoteCluster
from mesh.model.remote.replication import Primary
from mesh.model.security.acl import AclMode, AclSource, AclToken
from mesh.model.security.agent_tls import AgentKey, AgentTls
from mesh.model.session import Session
from mesh.model.transaction import CheckOperation, KvOperation, NodeOperation, ServiceOperation, SessionOperation
from mesh.state.fsm import Fsm
from mesh.state.store import Store
from tests.support.state.acl_states import WEB, authorizer_with, may, read, store_with

N1 = Node("n1", "10.0.0.1")
KEPT_ID, NEW_ID = "00000000-0000-4000-8000-000000000001", "00000000-0000-4000-8000-000000000002"
TOKEN = AclToken("accessor", "secret", "")


def query(query_id: str = NEW_ID, **fields) -> PreparedQuery:
    return PreparedQuery(query_id, ServiceQuery("web"), **fields)


def filled() -> Store:
    session = c.SessionCreate(Session("s1", "n1"))
    return store_with(WEB, session, c.KvSet("a", b"1"), c.PreparedQuerySet(query(KEPT_ID, session="s1")))


def is_logged(store: Store, who: AclAuthorizer, command: c.Command) -> bool:
    return may(store, who, command) and not isinstance(command_to_append(store, who, command), c.CommandResult)


def txn(*operations) -> c.Transaction:
    return c.Transaction(operations)


ROW_VERBS = ("get", "set", "cas", "delete", "delete-cas", "nonsense", "delete-nonsense")
KV_VERBS = (
    *ROW_VERBS, "lock", "unlock", "delete-tree", "get-or-empty", "get-tree", "check-index", "check-session",
    "check-not-exists",
)  # fmt: skip

# Each command about rows that exist, about rows that do not, and with nothing in it.
WRITES = [
    *(c.Register(node, skip_node_update=skip) for node in (N1, Node("n9", "")) for skip in (False, True)),
    WEB,
    c.Register(N1, None, (Check("n1", "c9", "c", service_id="gone"),), skip_node_update=True),
    *(c.Deregister(node, *ids) for node in ("n1", "n9", "") for ids in ((), ("w1",), ("gone",), ("", "gone"))),
    *(made for key in ("a", "gone", "") for made in (c.KvSet(key), c.KvDelete(key), c.KvDelete(key, recurse=True))),
    *(kind("a", session) for kind in (c.KvLock, c.KvUnlock) for session in ("s1", "gone")),
    *(c.SessionCreate(Session("s2", node)) for node in ("n1", "")),
    *(c.SessionDestroy(session) for session in ("s1", "gone", "")),
    *(
        c.PreparedQuerySet(query(query_id, name=name, session=session), must_exist)
        for query_id in (KEPT_ID, NEW_ID)
        for name in ("", "q")
        for session in ("s1", "gone", "")
        for must_exist in (False, True)
    ),
    *(c.PreparedQueryDelete(query_id) for query_id in (KEPT_ID, NEW_ID)),
    *(c.ConfigEntrySet(ConfigEntry(kind, "web")) for kind in ("service-defaults", "")),
    *(c.ConfigEntryDelete(kind, "gone") for kind in ("service-defaults", "")),
    c.EntriesApply(),
    c.EntriesApply(deleted=(("resource", "gone"),)),
    c.EntriesApply(packed=b"never unpacked"),
    c.IntentionUpsert(Intention("a", "b")),
    c.IntentionDelete("a", "gone"),
    c.LabelCallersSet(node="n", service="gone", callers=("a",)),
    c.CoordinatesUpdate(()),
    c.CoordinatesUpdate((NodeCoordinate("n1", Coordinate()),)),
    txn(),
    *(txn(KvOperation(verb, key)) for verb in KV_VERBS for key in ("a", "gone")),
    *(txn(NodeOperation(verb, node)) for verb in ROW_VERBS for node in (N1, Node("n9", ""))),
    *(txn(ServiceOperation(verb, "n1", Service("web", one))) for verb in ROW_VERBS for one in ("w1", "gone")),
    *(txn(CheckOperation(verb, Check("n1", one, "c"))) for verb in ROW_VERBS for one in ("c1", "gone")),
    txn(SessionOperation("delete", "s1")),
    *(txn(SessionOperation(verb, "gone"), KvOperation("get-tree", "")) for verb in ("delete", "get", "nonsense")),
    c.LockDelaysEnd(()),
    c.CaRootsSet("", (), 0),
    c.TombstonesReap(0),
    c.VirtualIpsBegin(),
    c.VirtualIpsAssign("gone", ()),
    c.AutopilotSet(AutopilotConfig()),
    c.AgentTlsSet(AgentTls(), 0),
    c.RemoteClusterSet(RemoteCluster(Origin("dc2"))),
    c.RemoteClusterDelete(Origin("dc2")),
    c.ImportsApply(Origin("dc2"), ()),
    c.PeeringSet(Peering("east", "id", "PENDING"), 0),
    c.PeeringDelete("east", 0),
    c.ReplicationSet("on"),
    c.EntriesReplicate(0, Primary()),
    c.AgentKeySet(AgentKey("n1", "pin", 0.0), 0.0),
    c.AdmissionsChange(now_s=0.0, cas_index=0),
    c.AclSet(TOKEN),
    c.AclDelete("token", ()),
    c.AclModeSet(AclMode()),
    c.AclBootstrap(TOKEN),
    c.AclCopy(AclSource()),
    c.FormatsBegin(0),
    c.PairsRecord(node="elsewhere", calls=()),
    c.PairsExpire(first_day=1),
    c.IntentionDefaultSet("allow"),
    c.RestoreChunk("r", 0, b""),
    c.RestoreEnd("r", 0),
    c.AuditReport(0, 0, "", 0),
]


def test_the_table_of_writes_has_every_command():
    assert {type(command) for command in WRITES} == set(get_args(c.Command))


@pytest.mark.parametrize("who", [authorizer_with(), agent_authorizer("elsewhere")], ids=["anonymous", "another agent"])
def test_no_write_reaches_the_log_without_a_permission(who):
    store = filled()
    assert [command for command in WRITES if is_logged(store, who, command)] == []


@pytest.mark.parametrize("command", WRITES, ids=lambda command: type(command).__name__)
def test_a_result_without_the_log_is_the_one_that_the_log_would_give(command):
    result = command_to_append(filled(), ALLOW_ALL, command)
    if isinstance(result, c.CommandResult):
        assert msgspec.structs.replace(result, index=99) == Fsm(filled()).apply(99, c.COMMAND_CODEC.encode(command))
    else:
        assert result is command


# -- the catalog


@pytest.mark.parametrize("verb", ["set", "cas"])
def test_taking_the_id_of_another_node_needs_permission_on_both(verb):
    store = store_with(c.Register(Node("n1", "10.0.0.1", KEPT_ID)))
    taking = txn(NodeOperation(verb, Node("mine", "10.0.0.2", KEPT_ID.upper())))
    assert not may(store, authorizer_with("node:write:mine"), taking)
    assert may(store, authorizer_with("node:write:mine", "node:write:n1"), taking)


@pytest.mark.parametrize(
    ("check_id", "service_id", "is_valid"),
    [
        ("serfHealth", "", True),
        ("SERFHEALTH", "w1", False),
        ("_node_maintenance", "", True),
        ("_node_maintenance", "w1", False),
        ("_service_maintenance:W1", "w1", True),
        ("_service_maintenance:d1", "w1", False),
        ("_service_maintenance:w1", "", False),
    ],
)
def test_a_reserved_check_id_is_allowed_only_for_its_purpose(check_id, service_id, is_valid):
    check = Check("n1", check_id, "c", service_id=service_id)
    for command in (c.Register(N1, None, (check,)), txn(CheckOperation("set", check))):
        assert is_logged(filled(), ALLOW_ALL, command) == is_valid
    assert is_logged(filled(), ALLOW_ALL, txn(CheckOperation("delete", check)))


def test_the_servers_service_keeps_its_id_and_needs_operator_write():
    proxy = Service("p", "p", kind="connect-proxy", proxy=Proxy(destination_service_name="consul"))
    for write in (lambda service: c.Register(N1, service), lambda service: txn(ServiceOperation("set", "n1", service))):
        assert not is_logged(filled(), ALLOW_ALL, write(Service("web", "Consul")))
        for service in (Service("consul", "consul"), Service("CONSUL", "c2"), proxy):
            assert not is_logged(filled(), authorizer_with("service:write:*"), write(service))
            assert is_logged(filled(), authorizer_with("service:write:*", "operator:write:"), write(service))


# -- prepared queries


def test_a_template_needs_permission_on_every_name_that_it_matches():
    template = c.PreparedQuerySet(query(name="D", template=Template("name_prefix_match")))
    assert not may(Store(), authorizer_with("query:write:d"), template)
    assert not may(Store(), authorizer_with("query:write:d*", "query:read:db"), template)
    assert may(Store(), authorizer_with("query:write:d*"), template)


def test_a_query_without_a_name_needs_permission_on_its_session():
    for command in (c.PreparedQuerySet(query(session="s1")), c.PreparedQueryDelete(KEPT_ID)):
        assert not may(filled(), authorizer_with("session:write:n2", "query:write:*"), command)
        assert is_logged(filled(), authorizer_with("session:write:n1"), command)


def test_the_id_of_a_query_cannot_shadow_a_name():
    assert not is_logged(filled(), agent_authorizer("n1"), c.PreparedQuerySet(query("db", session="s1")))


# -- config entries that switch intentions off

AUDIT, ENFORCE = {"mesh-intentions": "audit"}, {"mesh-intentions": "enforce"}
PERMISSIVE, STRICT = {"MutualTLSMode": "permissive"}, {"MutualTLSMode": "strict"}
ALLOW_PERMISSIVE = c.ConfigEntrySet(ConfigEntry("mesh", "mesh", {"AllowEnablingPermissiveMutualTLS": True}))


def defaults(body=None, meta=None) -> ConfigEntry:
    return ConfigEntry("service-defaults", "web", body or {}, meta or {})


def exposing(*paths: str) -> ConfigEntry:
    return defaults({"Expose": {"Paths": [{"Path": path} for path in paths]}})


@pytest.mark.parametrize(
    ("old", "new", "needs_intentions"),
    [
        (None, defaults(meta=AUDIT), True),
        (defaults(meta=AUDIT), defaults({"Protocol": "http"}, AUDIT), False),
        (defaults(meta=AUDIT), defaults(), True),
        (defaults(meta=ENFORCE), defaults(), True),
        (defaults(meta=ENFORCE), None, True),
        (defaults(), defaults(meta={"team": "blue"}), False),
        (defaults(), None, False),
        (None, defaults(PERMISSIVE), True),
        (defaults(PERMISSIVE), defaults(PERMISSIVE | {"Protocol": "http"}), False),
        (defaults(PERMISSIVE), defaults(STRICT), False),
        (None, defaults({"Expose": {"Checks": True}}), True),
        (exposing("/health"), exposing("/health", "/admin"), True),
        (exposing("/health", "/admin"), exposing("/health"), False),
    ],
)
def test_service_defaults_that_switch_intentions_off_need_permission_on_them(old, new, needs_intentions):
    store = store_with(ALLOW_PERMISSIVE, *([c.ConfigEntrySet(old)] if old else []))
    single = c.ConfigEntrySet(new) if new else c.ConfigEntryDelete("service-defaults", "WEB")
    together = c.EntriesApply((new,)) if new else c.EntriesApply(deleted=(("service-defaults", "web"),))
    for command in (single, together):
        assert may(store, authorizer_with("service:write:web"), command) != needs_intentions
        assert may(store, authorizer_with("service:write:web", "intention:write:web"), command)


def test_dropping_strict_under_a_permissive_default_needs_permission_on_intentions():
    general = c.ConfigEntrySet(ConfigEntry("proxy-defaults", "global", PERMISSIVE))
    store = store_with(ALLOW_PERMISSIVE, general, c.ConfigEntrySet(defaults(STRICT)))
    with pytest.raises(PermissionDenied, match=r"'intention:write' on \"web\", which .* turns on permissive mTLS"):
        commands.require_write(store, authorizer_with("service:write:web"), c.ConfigEntrySet(defaults()))


def test_audit_mode_for_all_services_needs_permission_on_all_intentions():
    command = c.ConfigEntrySet(ConfigEntry("proxy-defaults", "global", {}, AUDIT))
    assert not may(Store(), authorizer_with("mesh:write:", "intention:write:web"), command)
    assert may(Store(), authorizer_with("mesh:write:", "intention:write:*"), command)


def test_a_write_that_keeps_audit_mode_does_not_outlast_one_in_flight_that_ends_it():
    store, owner = store_with(c.ConfigEntrySet(defaults(meta=AUDIT))), authorizer_with("service:write:web")
    keeping = c.ConfigEntrySet(defaults({"Protocol": "http"}, AUDIT))
    assert not is_logged(store, owner, msgspec.structs.replace(keeping, cas_index=20))  # the index that is to come
    pinned = command_to_append(store, owner, keeping)
    store.apply(20, c.ConfigEntrySet(defaults()), set())
    assert not store.apply(21, pinned, set())
    assert store.config.get("service-defaults", "web").meta == {}


def test_warn_mode_suggests_no_permission_on_intentions_for_plain_service_defaults():
    usage = Usage()
    assert is_logged(Store(), usage.recording(authorizer_with()), c.ConfigEntrySet(defaults({"Protocol": "http"})))
    assert [note.resource for note in usage.notes()] == ["service"]


# -- reads inside transactions

GETS = [
    KvOperation("get", "a"),
    NodeOperation("get", Node("n1", "")),
    NodeOperation("get", Node("mine", "", KEPT_ID)),
    ServiceOperation("get", "n1", Service("mine", "w1")),
    CheckOperation("get", Check("n1", "c1", "")),
]


@pytest.mark.parametrize("get", GETS, ids=lambda get: type(get).__name__)
def test_a_get_does_not_reveal_whether_a_hidden_row_exists(get):
    who = authorizer_with("key:write:mine", "node:read:mine", "service:read:mine")
    there = store_with(WEB, c.Register(Node("n1", "10.0.0.1", KEPT_ID)), c.KvSet("a"))
    assert read(there, who, ReadTransaction((get,))) == read(Store(), who, ReadTransaction((get,)))
    write = txn(KvOperation("set", "mine"), get)
    assert len({commands.denied_operations(store, who, write.operations) for store in (there, Store())}) == 1
    if isinstance(get, KvOperation):
        assert command_to_append(Store(), who, write).operations[1].verb == "get-or-empty"


def test_a_get_finds_the_row_that_its_own_transaction_writes():
    service = Service("web", "w2")
    write = txn(ServiceOperation("set", "n1", service), ServiceOperation("get", "n1", service))
    assert is_logged(filled(), authorizer_with("service:write:web"), write)
