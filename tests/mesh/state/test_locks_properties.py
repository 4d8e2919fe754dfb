"""Sessions, locks and transactions against a naive model: dicts that are copied whole before each transaction."""

from copy import deepcopy
from dataclasses import dataclass, field

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from mesh.model.catalog import Node
from mesh.model.check import Check
from mesh.model.command import (
    COMMAND_CODEC,
    Applied,
    Command,
    Deregister,
    KvDelete,
    KvLock,
    KvSet,
    KvUnlock,
    LockDelaysEnd,
    Register,
    SessionCreate,
    SessionDestroy,
    Transaction,
)
from mesh.model.query import GetKv, GetSession, ListKv, ListNodes, ListSessions, ReadTransaction
from mesh.model.session import Session
from mesh.model.transaction import (
    CheckOperation,
    KvOperation,
    NodeOperation,
    Operation,
    SessionOperation,
    is_read,
)
from mesh.state.fsm import Fsm
from mesh.state.queries import run
from mesh.state.store import Store
from tests.mesh.state.state_changes import assert_changes_are_told

NODES = ("n1", "n2")
CHECKS = ("serfHealth", "c1")
SESSIONS = ("x", "y", "z")
KEYS = ("a", "a/b", "b")
KV_WRITES = ("set", "cas", "lock", "unlock", "delete", "delete-cas", "delete-tree")
KV_READS = ("get", "get-or-empty", "get-tree", "check-index", "check-session", "check-not-exists")
KV_VERBS = (*KV_WRITES, *KV_READS, "nonsense")

node_names, check_ids, session_ids = st.sampled_from(NODES), st.sampled_from(CHECKS), st.sampled_from(SESSIONS)
keys, values = st.sampled_from(KEYS), st.sampled_from((b"", b"1", b"2"))
some_indexes = st.integers(0, 12)
statuses = st.sampled_from(("passing", "critical"))


def check_of(node: str, check_id: str, status: str) -> Check:
    return Check(node, check_id, "check", status=status)


def set_check(node: str, check_id: str, status: str) -> Register:
    return Register(Node(node, "10.0.0.1"), None, (check_of(node, check_id, status),), skip_node_update=True)


sessions = st.builds(
    Session,
    session_id=session_ids,
    node=node_names,
    behavior=st.sampled_from(("release", "delete")),
    lock_delay_ns=st.sampled_from((0, 1)),
    node_checks=st.sampled_from(((), ("serfHealth",))),
    service_checks=st.sampled_from(((), ("c1",))),
)
operations: st.SearchStrategy[Operation] = st.one_of(
    st.builds(
        KvOperation,
        verb=st.sampled_from(KV_VERBS),
        key=keys,
        value=values,
        index=some_indexes,
        session=session_ids,
    ),
    st.builds(
        CheckOperation,
        verb=st.sampled_from(("set", "delete", "get")),
        check=st.builds(check_of, node_names, check_ids, statuses),
    ),
    st.builds(
        NodeOperation, verb=st.sampled_from(("set", "delete", "get")), node=st.builds(Node, node_names, st.just("::1"))
    ),
    st.builds(SessionOperation, verb=st.just("delete"), session_id=session_ids),
)
commands: st.SearchStrategy[Command] = st.one_of(
    st.builds(set_check, node_names, check_ids, statuses),
    st.builds(Deregister, node=node_names, check_id=st.sampled_from(("", *CHECKS))),
    st.builds(SessionCreate, session=sessions),
    st.builds(SessionCreate, session=sessions),
    st.builds(SessionDestroy, session_id=session_ids),
    st.builds(KvSet, key=keys, value=values),
    st.builds(KvDelete, key=keys),
    st.builds(KvLock, key=keys, session=session_ids, value=values),
    st.builds(KvLock, key=keys, session=session_ids, value=values),
    st.builds(KvUnlock, key=keys, session=session_ids, value=values),
    st.builds(LockDelaysEnd, delays=st.lists(st.tuples(keys, some_indexes), max_size=3).map(tuple)),
    st.builds(Transaction, operations=st.lists(operations, min_size=1, max_size=5).map(tuple)),
)
SEED: tuple[Command, ...] = (
    *(set_check(node, check, "passing") for node in NODES for check in CHECKS),
    SessionCreate(Session("x", "n1", node_checks=("serfHealth",))),
    KvLock("a", "x"),
)
histories = st.lists(commands, min_size=10, max_size=30).map(lambda rest: [*SEED, *rest])


class Fails(Exception):
    """What an operation of the model raises when it has no effect."""


@dataclass
class Key:
    value: bytes
    modified: int
    session: str = ""
    locked: int = 0


@dataclass
class Naive:
    """Everything in plain dicts; who has to end is found by asking every session."""

    nodes: set[str] = field(default_factory=set)
    checks: dict[tuple[str, str], str] = field(default_factory=dict)
    sessions: dict[str, Session] = field(default_factory=dict)
    keys: dict[str, Key] = field(default_factory=dict)
    delays: dict[str, int] = field(default_factory=dict)

    def write(self, index: int, key: str, value: bytes, session: str, locked: int) -> None:
        old = self.keys.get(key)
        if old is None or (old.value, old.session) != (value, session):
            self.keys[key] = Key(value, index, session, locked)

    def lock(self, index: int, key: str, session: str, value: bytes) -> None:
        old = self.keys.get(key, Key(b"", 0))
        if session not in self.sessions or old.session not in ("", session):
            raise Fails
        if old.session == "" and key in self.delays:
            raise Fails
        self.write(index, key, value, session, old.locked + (old.session == ""))

    def unlock(self, index: int, key: str, session: str, value: bytes) -> None:
        old = self.keys.get(key)
        if old is None or old.session != session:
            raise Fails
        self.write(index, key, value, "", old.locked)

    def end(self, index: int, session_id: str) -> None:
        session = self.sessions.pop(session_id, None)
        for name, key in list(self.keys.items()):
            if session is not None and key.session == session_id:
                if session.behavior == "delete":
                    del self.keys[name]
                else:
                    self.keys[name] = Key(key.value, index, "", key.locked)
                if session.lock_delay_ns:
                    self.delays[name] = index

    def settle(self, index: int) -> None:
        for session in list(self.sessions.values()):
            needed = [(session.node, check) for check in session.node_checks + session.service_checks]
            if session.node not in self.nodes or any(self.checks.get(one, "critical") == "critical" for one in needed):
                self.end(index, session.session_id)

    def forget(self, node: str, check_id: str = "") -> None:
        if not check_id:
            self.nodes.discard(node)
        self.checks = {
            one: status for one, status in self.checks.items() if one[0] != node or check_id not in ("", one[1])
        }

    def operate(self, index: int, operation: Operation) -> None:
        match operation:
            case KvOperation():
                self.operate_kv(index, operation)
            case CheckOperation("delete", check):
                self.forget(check.node, check.check_id)
            case CheckOperation("set", check) if check.node in self.nodes:
                self.checks[check.node, check.check_id] = check.status
            case CheckOperation("get", check) if (check.node, check.check_id) in self.checks:
                pass
            case NodeOperation("delete", node):
                self.forget(node.node)
            case NodeOperation("set", node):
                self.nodes.add(node.node)
            case NodeOperation("get", node) if node.node in self.nodes:
                pass
            case SessionOperation():
                self.end(index, operation.session_id)
            case _:
                raise Fails
        self.settle(index)

    def operate_kv(self, index: int, operation: KvOperation) -> None:
        name, old = operation.key, self.keys.get(operation.key)
        match operation.verb:
            case "set":
                self.write(index, name, operation.value, old.session if old else "", old.locked if old else 0)
            case "cas" if operation.index == (old.modified if old else 0):
                self.write(index, name, operation.value, old.session if old else "", old.locked if old else 0)
            case "lock":
                self.lock(index, name, operation.session, operation.value)
            case "unlock":
                self.unlock(index, name, operation.session, operation.value)
            case "delete":
                self.keys.pop(name, None)
            case "delete-cas" if old is None or old.modified == operation.index:
                self.keys.pop(name, None)
            case "delete-tree":
                self.keys = {one: key for one, key in self.keys.items() if not one.startswith(name)}
            case "get-or-empty" | "get-tree":
                pass
            case "get" if old is not None:
                pass
            case "check-index" if old is not None and old.modified == operation.index:
                pass
            case "check-session" if old is not None and old.session == operation.session:
                pass
            case "check-not-exists" if old is None:
                pass
            case _:
                raise Fails

    def failures(self, index: int, operations: tuple[Operation, ...]) -> list[int]:
        """The positions of those that fail; then nothing has changed."""
        before, failed = deepcopy(self.__dict__), []
        for position, operation in enumerate(operations):
            try:
                self.operate(index, operation)
            except Fails:
                failed.append(position)
        if failed:
            self.__dict__.update(before)
        return failed

    def apply(self, index: int, command: Command) -> bool:
        match command:
            case Register(node, None, checks):
                self.nodes.add(node.node)
                self.checks.update({(node.node, check.check_id): check.status for check in checks})
            case Deregister(node, _, check_id):
                self.forget(node, check_id)
            case SessionCreate(session):
                needed = [(session.node, check) for check in session.node_checks + session.service_checks]
                alive = all(self.checks.get(one, "critical") != "critical" for one in needed)
                if session.session_id in self.sessions or session.node not in self.nodes or not alive:
                    return False
                self.sessions[session.session_id] = session
            case SessionDestroy(session_id):
                self.end(index, session_id)
            case LockDelaysEnd(delays):
                for key, began in delays:
                    if self.delays.get(key) == began:
                        del self.delays[key]
            case Transaction(operations):
                return not self.failures(index, operations)
            case KvSet(key, value):
                return not self.failures(index, (KvOperation("set", key, value),))
            case KvDelete(key):
                return not self.failures(index, (KvOperation("delete", key),))
            case KvLock(key, session, value):
                return not self.failures(index, (KvOperation("lock", key, value, session=session),))
            case KvUnlock(key, session, value):
                return not self.failures(index, (KvOperation("unlock", key, value, session=session),))
        self.settle(index)
        return True


@pytest.mark.slow
@settings(max_examples=150, deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(histories)
def test_sessions_locks_and_transactions_agree_with_a_naive_table(history: list[Command]) -> None:
    fsm, naive = Fsm(Store()), Naive()
    for index, command in enumerate(history, start=1):
        if isinstance(command, Transaction):
            expected = deepcopy(naive).failures(index, command.operations)
        ok = naive.apply(index, command)
        result = fsm.apply(index, COMMAND_CODEC.encode(command))
        assert (isinstance(result, Applied) and result.ok) == ok, command
        if isinstance(command, Transaction):
            assert isinstance(result, Applied)
            assert result.transaction is not None
            assert [error.position for error in result.transaction.errors] == expected
        found = {
            row.key: Key(row.value, row.modify_index, row.session, row.lock_index)
            for row in run(fsm.store, ListKv("")).value
        }
        assert found == naive.keys
        assert {row.session_id for row in run(fsm.store, ListSessions()).value} == naive.sessions.keys()
        assert {key: delay.index for key, delay in fsm.store.kv.lock_delays.items()} == naive.delays
        for key, row in naive.keys.items():
            assert fsm.store.kv.held_by(row.session).count(key) == (row.session != "")


QUERIES = (
    *(GetKv(key) for key in KEYS),
    ListKv("a"),
    *(GetSession(one) for one in SESSIONS),
    *(ListSessions(node) for node in ("", *NODES)),
    ListNodes(),
)


@pytest.mark.slow
@settings(max_examples=60, deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(histories)
def test_a_changed_result_has_the_index_of_the_change_and_wakes_its_watchers(history: list[Command]) -> None:
    assert_changes_are_told(history, QUERIES)


@settings(max_examples=40, deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(histories, st.integers(0, 25))
def test_replaying_the_log_and_restoring_a_snapshot_give_equal_states(history: list[Command], cut: int) -> None:
    one, other = Fsm(Store()), Fsm(Store())
    for index, command in enumerate(history, start=1):
        data = COMMAND_CODEC.encode(command)
        assert one.apply(index, data) == other.apply(index, data)
        if index == cut:
            other = Fsm(Store())
            other.restore(index, one.snapshot()())()
    assert one.state_hash() == other.state_hash()


@settings(max_examples=30, deadline=None)
@given(histories, st.lists(operations.filter(is_read), max_size=5).map(tuple))
def test_a_read_only_transaction_gives_the_same_result_as_through_the_log(
    history: list[Command], reads: tuple[Operation, ...]
) -> None:
    fsm = Fsm(Store())
    for index, command in enumerate(history, start=1):
        fsm.apply(index, COMMAND_CODEC.encode(command))
    result = fsm.apply(len(history) + 1, COMMAND_CODEC.encode(Transaction(reads)))
    assert isinstance(result, Applied)
    assert run(fsm.store, ReadTransaction(reads)).value == result.transaction
