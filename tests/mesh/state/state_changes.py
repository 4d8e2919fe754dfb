"""What holds for every read of the state, whatever the history of its log."""

from functools import partial

from mesh.model.command import COMMAND_CODEC, Command, Rejected
from mesh.model.query import MatchIntentions, ReadQuery
from mesh.state.fsm import Fsm
from mesh.state.queries import Reading, run
from mesh.state.store import Store
from mesh.state.watch import WatchRegistry


def readings(store: Store, queries: tuple[ReadQuery[object], ...]) -> list[Reading[object]]:
    """Every query's answer now."""
    return [run(store, query) for query in queries]


def assert_changes_are_told(history: list[Command], queries: tuple[ReadQuery[object], ...]) -> None:
    """A changed answer has the index of the change, and its watchers, but no others, are woken."""
    fsm, registry = Fsm(Store()), WatchRegistry()
    before, hash_before = readings(fsm.store, queries), fsm.state_hash()
    for index, command in enumerate(history, start=2):
        woken: set[int] = set()
        registrations = [
            registry.register(reading.watch_keys, partial(woken.add, number)) for number, reading in enumerate(before)
        ]
        result = fsm.apply(index, COMMAND_CODEC.encode(command))
        changes = fsm.take_changes()
        registry.notify(changes)
        after, hash_after = readings(fsm.store, queries), fsm.state_hash()
        for number, (old, new) in enumerate(zip(before, after, strict=True)):
            assert new.index >= max(old.index, 1), queries[number]
            if new.value != old.value:
                assert new.index == index, queries[number]
                assert number in woken, queries[number]
            if new.index != old.index and old.value and not isinstance(queries[number], MatchIntentions):
                # The index of what is there moves only with news of it; that of what is missing is a whole table's.
                assert number in woken, queries[number]
        if hash_after == hash_before:
            assert not changes
            assert not woken
        if isinstance(result, Rejected) or not result.ok:
            assert hash_after == hash_before
        for registration in registrations:
            registration.close()
        before, hash_before = after, hash_after
    assert len(registry) == 0
