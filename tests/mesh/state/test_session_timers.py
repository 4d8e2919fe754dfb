"""Sessions live for twice their TTL after the last sign of life, lock delays for as long as they say."""

import math

from mesh.model.catalog import Node
from mesh.model.command import Change, KvLock, LockDelaysEnd, Register, SessionCreate, SessionDestroy
from mesh.model.session import Session
from mesh.state.session_timers import SessionTimers
from mesh.state.store import Store


def filled(*changes: Change) -> Store:
    store = Store()
    apply(store, Register(Node("n1", "::1")), *changes)
    return store


def apply(store: Store, *changes: Change) -> None:
    for change in changes:
        store.apply(store.sessions.index + 1, change, set())


def test_a_session_ends_after_twice_its_ttl_unless_it_was_renewed():
    store = filled(SessionCreate(Session("a", "n1", ttl="10s")), SessionCreate(Session("forever", "n1")))
    timers, session = SessionTimers(), store.sessions.rows["a"]
    timers.follow(store, 100.0)
    assert timers.next_deadline() == 120.0
    assert list(timers.due(119.9)) == []
    assert timers.renew(session, 119.9)
    assert list(timers.due(120.0)) == []
    assert timers.next_deadline() == 139.9
    assert not timers.renew(session, 139.9)  # at the deadline it is over, whoever looks first
    assert list(timers.due(139.9)) == [SessionDestroy("a")]
    timers.follow(store, 140.0)
    assert list(timers.due(140.0)) == [SessionDestroy("a")]  # until the log has it
    apply(store, SessionDestroy("a"))
    timers.follow(store, 140.0)
    assert list(timers.due(140.0)) == []
    assert timers.next_deadline() == math.inf


def test_a_session_renewed_before_its_timer_starts_has_its_full_ttl():
    store, timers = filled(SessionCreate(Session("a", "n1", ttl="10s"))), SessionTimers()
    assert timers.renew(store.sessions.rows["a"], 5.0)
    timers.follow(store, 6.0)
    assert timers.next_deadline() == 25.0


def test_lock_delays_end_and_a_new_leader_gives_them_their_full_time_again():
    locked = Session("a", "n1", lock_delay_ns=5_000_000_000)
    store = filled(SessionCreate(locked), KvLock("k", "a"), SessionDestroy("a"))
    began = store.kv.lock_delays["k"].index
    old, new = SessionTimers(), SessionTimers()
    old.follow(store, 100.0)
    new.follow(store, 104.0)
    assert list(old.due(105.0)) == [LockDelaysEnd((("k", began),))]
    assert list(new.due(108.9)) == []
    assert list(new.due(109.0)) == [LockDelaysEnd((("k", began),))]
