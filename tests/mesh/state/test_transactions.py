"""What operations answer, and why they fail, in the words that Consul's clients know."""

import pytest

from mesh.errors import Code
from mesh.model.catalog import Node, Service
from mesh.model.check import Check
from mesh.model.command import (
    COMMAND_CODEC,
    Applied,
    Command,
    KvLock,
    KvSet,
    LockDelaysEnd,
    Register,
    Rejected,
    SessionCreate,
    SessionDestroy,
    Transaction,
    VirtualIpsBegin,
)
from mesh.model.session import Session
from mesh.model.transaction import (
    CheckOperation,
    KvOperation,
    NodeOperation,
    Operation,
    ServiceOperation,
    SessionOperation,
    TransactionAnswer,
)
from mesh.state import snapshot
from mesh.state.fsm import Fsm
from mesh.state.store import Store

WEB = Service("web", "web-1", port=80)
UP = Check("n1", "up", "up", status="passing", service_id="web-1")


class State:
    """A state machine that counts its entries."""

    def __init__(self, *commands: Command) -> None:
        self.fsm = Fsm(Store())
        for command in commands:
            assert isinstance(self.apply(command), Applied)

    def apply(self, command: Command):
        return self.fsm.apply(self.fsm.applied_index + 1, COMMAND_CODEC.encode(command))

    def transact(self, *operations: Operation) -> TransactionAnswer:
        result = self.apply(Transaction(operations))
        assert isinstance(result, Applied)
        assert result.transaction is not None
        assert result.ok == (not result.transaction.errors)
        return result.transaction

    def reasons(self, *operations: Operation) -> list[str]:
        """Why each of the operations fails, all of them in one transaction that must not change anything."""
        before = self.fsm.state_hash()
        self.fsm.take_changes()
        errors = self.transact(*operations).errors
        assert self.fsm.state_hash() == before
        assert self.fsm.take_changes() == ()
        assert [error.position for error in errors] == list(range(len(operations)))
        return [error.reason for error in errors]


def with_locks() -> State:
    """Index 1: the node; 2 and 3: sessions; 4: a key that `one` holds; 5 to 7: one that nobody may lock yet."""
    return State(
        Register(Node("n1", "::1"), WEB, (UP,)),
        SessionCreate(Session("one", "n1")),
        SessionCreate(Session("two", "n1")),
        KvLock("held", "one", b"v"),
        SessionCreate(Session("lost", "n1")),
        KvLock("delayed", "lost"),
        SessionDestroy("lost"),
    )


def test_every_failure_of_kv_has_consuls_text():
    assert with_locks().reasons(
        KvOperation("cas", "held", index=3),
        KvOperation("lock", "held", session="two"),
        KvOperation("lock", "delayed", session="two"),
        KvOperation("lock", "free", session="nobody"),
        KvOperation("unlock", "held", session="two"),
        KvOperation("get", "gone"),
        KvOperation("check-index", "held", index=3),
        KvOperation("check-index", "gone"),
        KvOperation("check-session", "held", session="two"),
        KvOperation("check-session", "gone", session="two"),
        KvOperation("check-not-exists", "held"),
        KvOperation("delete-cas", "held", index=3),
        KvOperation("delete-all", "held"),
        KvOperation("rename", "held"),
        KvOperation("set", ""),
    ) == [
        'failed to set key "held", index is stale',
        'failed to lock key "held", lock is already held',
        'failed to lock key "delayed" due to lock delay',
        'invalid session "nobody"',
        'failed to unlock key "held", lock isn\'t held, or is held by another session',
        'key "gone" doesn\'t exist',
        'failed index check for key "held", current modify index 4 != 3',
        'failed to check index, key "gone" doesn\'t exist',
        'failed session check for key "held", current session "one" != "two"',
        'failed to check session, key "gone" doesn\'t exist',
        'key "held" exists',
        'failed to delete key "held", index is stale',
        'unknown KV verb "delete-all"',
        'unknown KV verb "rename"',
        "Must provide key",
    ]


def test_every_failure_of_the_catalog_has_consuls_text():
    stale = Node("n1", "::1", modify_index=9)
    assert with_locks().reasons(
        NodeOperation("get", Node("n2", "")),
        NodeOperation("cas", stale),
        NodeOperation("delete-cas", stale),
        NodeOperation("move", stale),
        ServiceOperation("get", "n1", Service("", "api")),
        ServiceOperation("cas", "n1", WEB),
        ServiceOperation("delete-cas", "n1", WEB),
        ServiceOperation("set", "n2", WEB),
        CheckOperation("get", Check("n1", "down", "")),
        CheckOperation("cas", UP),
        CheckOperation("set", Check("n1", "c", "c", service_id="api")),
        SessionOperation("create", "three"),
    ) == [
        'node "n2" doesn\'t exist',
        'failed to set node "n1", index is stale',
        'failed to delete node "n1", index is stale',
        'unknown Node verb "move"',
        'service "api" on node "n1" doesn\'t exist',
        'failed to set service "web-1" on node "n1", index is stale',
        'failed to delete service "web-1" on node "n1", index is stale',
        "Missing node registration",
        'check "down" on node "n1" doesn\'t exist',
        'failed to set check "up" on node "n1", index is stale',
        "Missing service registration",
        'unknown Session verb "create"',
    ]


def test_only_reads_return_the_values_of_keys():
    rows = (
        with_locks()
        .transact(
            KvOperation("set", "held", b"w"),
            KvOperation("get", "held"),
            KvOperation("check-session", "held", session="one"),
            KvOperation("get-tree", "h"),
            KvOperation("get-or-empty", "gone"),
            KvOperation("check-not-exists", "gone"),
            KvOperation("delete", "held"),
        )
        .rows
    )
    found = [(row.kv.key, row.kv.value, row.kv.session, row.kv.modify_index) for row in rows if row.kv]
    assert found == [
        ("held", b"", "one", 8),
        ("held", b"w", "one", 8),
        ("held", b"", "one", 8),
        ("held", b"w", "one", 8),
        ("gone", b"", "", 0),
    ]


def test_operations_see_the_effects_of_earlier_ones():
    state = State()
    node, check = Node("n1", "::1", node_id="u1"), Check("n1", "up", "up", status="critical", service_id="web-1")
    rows = state.transact(
        NodeOperation("cas", node),
        ServiceOperation("set", "n1", WEB),
        CheckOperation("set", check),
        NodeOperation("get", Node("", "", node_id="u1")),
        CheckOperation("cas", Check("n1", "up", "up", status="passing", service_id="web-1", modify_index=1)),
        ServiceOperation("delete-cas", "n1", Service("", "web-1", modify_index=1)),
    ).rows
    assert [row.node.node for row in rows if row.node] == ["n1", "n1"]
    assert [row.service.port for row in rows if row.service] == [80]
    assert [(row.check.status, row.check.service_name) for row in rows if row.check] == [
        ("critical", "web"),
        ("passing", "web"),
    ]
    assert state.fsm.store.catalog.services == state.fsm.store.catalog.checks == {}


def test_a_host_takes_another_name_within_a_transaction():
    state = State(
        Register(Node("old", "::1", node_id="u1"), WEB), SessionCreate(Session("one", "old")), KvLock("k", "one")
    )
    state.transact(NodeOperation("set", Node("new", "::1", node_id="u1")), KvOperation("check-session", "k"))
    assert list(state.fsm.store.catalog.nodes) == ["new"]
    assert state.fsm.store.sessions.rows == {}


def test_a_check_that_turns_critical_frees_locks_before_the_next_operation():
    state = with_locks()
    state.apply(SessionCreate(Session("up", "n1", service_checks=("up",), lock_delay_ns=0)))
    state.apply(KvLock("k", "up"))
    down = Check("n1", "up", "up", status="critical", service_id="web-1")
    assert not state.transact(CheckOperation("set", down), KvOperation("lock", "k", session="two")).errors
    assert state.fsm.store.kv.rows["k"].session == "two"
    assert state.fsm.store.kv.rows["k"].lock_index == 2


def test_rewriting_an_unchanged_service_keeps_its_index_with_virtual_ips_too():
    native = Service("web", "web-1", connect_native=True)
    state = State(VirtualIpsBegin(), Register(Node("n1", "::1"), native))
    rows = state.transact(
        ServiceOperation("set", "n1", native),
        ServiceOperation("cas", "n1", Service("web", "web-1", port=1, connect_native=True, modify_index=2)),
    ).rows
    assert [row.service.modify_index for row in rows if row.service] == [2, 3]


def test_a_restored_backup_keeps_locks_and_lock_delays():
    state = with_locks()
    state.fsm.store.replace(snapshot.restore_store(state.fsm.snapshot()(), written_at=50))
    assert state.fsm.store.kv.lock_delays["delayed"].index == 50
    assert state.reasons(KvOperation("lock", "held", session="two"), KvOperation("lock", "delayed", session="two")) == [
        'failed to lock key "held", lock is already held',
        'failed to lock key "delayed" due to lock delay',
    ]
    state.apply(LockDelaysEnd((("delayed", 50),)))
    unlock, lock = KvOperation("unlock", "held", session="one"), KvOperation("lock", "delayed", session="two")
    assert not state.transact(unlock, lock).errors


def test_too_many_operations_are_rejected():
    state = State(KvSet("k"))
    assert state.apply(Transaction((KvOperation("get", "k"),) * 129)) == Rejected(
        2, "Transaction contains too many operations (129 > 128)", Code.OTHER
    )


@pytest.mark.parametrize(
    ("session", "reason"),
    [
        (Session("one", "n1"), "session ID 'one' is empty or already in use"),
        (Session("new", "n2"), "Missing node registration"),
        (Session("new", "n1", node_checks=("serfHealth",)), "Missing check 'serfHealth' registration"),
        (Session("new", "n1", service_checks=("down",)), "Check 'down' is in critical state"),
        (Session("new", "n1", ttl="soon"), "Session TTL 'soon' invalid: time: invalid duration \"soon\""),
        (Session("new", "n1", ttl="25h"), "Session TTL '25h' is outside 0 to 24h"),
    ],
)
def test_a_session_needs_a_valid_node_or_checks(session, reason):
    state = with_locks()
    state.apply(Register(Node("n1", "::1"), None, (Check("n1", "down", "down", status="critical"),)))
    assert state.apply(SessionCreate(session)) == Rejected(9, reason, Code.OTHER)
