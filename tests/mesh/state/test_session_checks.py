"""Checks that pass for as long as their node has a session of a certain name."""

from mesh.model.catalog import Node
from mesh.model.check import Check, CheckDefinition
from mesh.model.command import (
    COMMAND_CODEC,
    Applied,
    Command,
    Register,
    Rejected,
    SessionCreate,
    SessionDestroy,
    Transaction,
)
from mesh.model.session import Session
from mesh.model.transaction import KvOperation, SessionOperation
from mesh.state.fsm import Fsm
from mesh.state.store import Store

NODE = Node("outside", "10.0.0.1")
ALIVE = Check("outside", "alive", "alive", definition=CheckDefinition(session_name="health"), type="session")


class Log:
    def __init__(self) -> None:
        self.fsm, self.index = Fsm(Store()), 0

    def apply(self, command: Command) -> object:
        self.index += 1
        return self.fsm.apply(self.index, COMMAND_CODEC.encode(command))

    def check(self, check_id: str = "alive") -> Check:
        return self.fsm.store.catalog.checks["outside", check_id]


def session(session_id: str, name: str = "health", checks: tuple[str, ...] = ("alive",)) -> SessionCreate:
    return SessionCreate(Session(session_id, "outside", name=name, node_checks=checks))


def test_a_session_check_passes_while_its_session_exists() -> None:
    log = Log()
    log.apply(Register(NODE, None, (ALIVE,)))
    assert log.check().status == "critical"
    assert not isinstance(log.apply(session("s1")), Rejected)  # though it depends on the check that it makes pass
    assert (log.check().status, log.check().output) == ("passing", "Session 's1' in force")
    log.apply(SessionDestroy("s1"))
    assert (log.check().status, log.check().output) == ("critical", "Session 's1' is invalid")


def test_sessions_of_other_names_and_other_critical_checks_stay_apart() -> None:
    log = Log()
    log.apply(Register(NODE, None, (ALIVE, Check("outside", "disk", "disk", status="critical"))))
    assert isinstance(log.apply(session("s1", name="other")), Rejected)
    assert isinstance(log.apply(session("s2", checks=("alive", "disk"))), Rejected)
    assert log.check().status == "critical"


def test_a_session_ends_with_the_session_that_its_check_follows() -> None:
    log = Log()
    log.apply(Register(NODE, None, (ALIVE,)))
    log.apply(session("s1", checks=()))
    log.apply(session("s2", name="worker"))
    log.apply(SessionDestroy("s1"))
    assert not log.fsm.store.sessions.rows


def test_a_transaction_sees_session_checks_change() -> None:
    log = Log()
    log.apply(Register(NODE, None, (ALIVE,)))
    log.apply(session("s1", checks=()))
    log.apply(session("s2", name="worker"))
    result = log.apply(Transaction((SessionOperation("delete", "s1"), KvOperation("lock", "key", session="s2"))))
    assert isinstance(result, Applied)
    assert result.transaction is not None
    assert [error.position for error in result.transaction.errors] == [1]
    assert set(log.fsm.store.sessions.rows) == {"s1", "s2"}
