"""How the servers' settings determine the cluster's default intention policy, and how the state keeps it."""

import zlib

import pytest

from mesh.authz.default_policy import cluster_default
from mesh.model.command import COMMAND_CODEC, FormatsBegin, IntentionDefaultSet, RestoreChunk, RestoreEnd
from mesh.model.formats import LEVEL
from mesh.state import snapshot
from mesh.state.fsm import Fsm
from mesh.state.store import Store


@pytest.mark.parametrize(
    ("stored", "settings", "is_complete", "wanted"),
    [
        ("allow", [None, None], True, "allow"),
        ("allow", ["allow", None, "deny"], True, "deny"),
        ("allow", ["deny"], False, "deny"),
        ("deny", [None, None], True, "deny"),
        ("deny", ["allow", None], True, "allow"),
        ("deny", ["allow"], False, "deny"),
    ],
)
def test_deny_wins_and_only_an_explicit_allow_lifts_it(stored, settings, is_complete, wanted):
    assert cluster_default(stored, settings, is_complete=is_complete) == wanted


def state_with(policy):
    fsm = Fsm(Store())
    for index, command in enumerate((FormatsBegin(LEVEL), IntentionDefaultSet(policy)), start=1):
        fsm.apply(index, COMMAND_CODEC.encode(command))
    return fsm


def test_a_snapshot_keeps_the_policy():
    store = snapshot.restore_store(state_with("deny").snapshot()())
    assert (store.intention_default, store.intention_default_index) == ("deny", 2)


@pytest.mark.parametrize(
    ("current", "saved", "wanted"), [("deny", "allow", "deny"), ("allow", "deny", "deny"), ("allow", "allow", "allow")]
)
def test_restoring_a_backup_never_lifts_a_deny(current, saved, wanted):
    fsm, data = state_with(current), zlib.compress(b"".join(state_with(saved).snapshot()()))
    fsm.apply(10, COMMAND_CODEC.encode(RestoreChunk("r", 0, data)))
    fsm.apply(11, COMMAND_CODEC.encode(RestoreEnd("r", len(data)))).work()()
    assert (fsm.store.intention_default, fsm.store.intention_default_index) == (wanted, 11)
