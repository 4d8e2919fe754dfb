"""The parts of the core on their own: majorities, timing, the log."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mesh.errors import ConfigError, ProtocolError
from mesh.raft.config import RaftConfig
from mesh.raft.log import RaftLog
from mesh.raft.messages import Entry, EntryKind
from mesh.raft.quorum import majority, quorum_value, vote_outcome
from mesh.raft.sending import Sending


@given(st.lists(st.integers(0, 9), min_size=1, max_size=7))
def test_quorum_value_is_the_largest_that_a_majority_reached(values: list[int]) -> None:
    naive = max(v for v in values if sum(1 for other in values if other >= v) > len(values) / 2)
    assert quorum_value(values) == naive


@given(st.integers(1, 9))
def test_two_majorities_always_share_a_voter(voters: int) -> None:
    assert 2 * majority(voters) > voters
    assert majority(voters) <= voters


@given(st.dictionaries(st.sampled_from("abcdefg"), st.booleans()), st.integers(1, 5))
def test_vote_outcome_counts_only_voters(votes: dict[str, bool], count: int) -> None:
    voters = "abcde"[:count]
    granted = sum(votes.get(voter, False) for voter in voters)
    open_votes = sum(voter not in votes for voter in voters)
    expected = "won" if granted * 2 > count else "lost" if (granted + open_votes) * 2 <= count else "pending"
    assert vote_outcome(voters, votes) == expected


@pytest.mark.parametrize("multiplier", [1, 5, 10])
def test_consul_timing_scales(multiplier: int) -> None:
    config = RaftConfig.consul_default(multiplier)
    assert config.election_timeout_s == pytest.approx(1.0 * multiplier)
    assert config.heartbeat_interval_s == pytest.approx(0.15 * multiplier)
    assert config.lease_s == pytest.approx(0.5 * multiplier)


@pytest.mark.parametrize("multiplier", [0, 11, -1])
def test_multiplier_out_of_range_is_rejected(multiplier: int) -> None:
    with pytest.raises(ConfigError, match="raft_multiplier"):
        RaftConfig.consul_default(multiplier)


@pytest.mark.parametrize(("heartbeat", "lease", "election"), [(0.1, 1.0, 1.0), (0.3, 0.5, 1.0), (0.0, 0.5, 1.0)])
def test_timing_that_cannot_be_safe_is_rejected(heartbeat: float, lease: float, election: float) -> None:
    with pytest.raises(ConfigError, match="raft timing"):
        RaftConfig(heartbeat_interval_s=heartbeat, lease_s=lease, election_timeout_s=election, retransmit_s=0.5)


def entries(first: int, terms: list[int]) -> tuple[Entry, ...]:
    return tuple(Entry(first + i, term, EntryKind.COMMAND, b"%d" % term) for i, term in enumerate(terms))


terms = st.lists(st.integers(1, 4), max_size=8).map(sorted)


@given(terms, terms, st.integers(0, 8))
def test_merge_keeps_what_agrees_and_replaces_from_the_first_conflict(
    ours: list[int], theirs: list[int], at: int
) -> None:
    log = RaftLog(None, entries(1, ours))
    at = min(at, len(ours))
    new = [max(term, ours[at - 1]) for term in theirs] if at else theirs
    if not new:
        return
    conflict = next((i for i, term in enumerate(new) if at + i >= len(ours) or ours[at + i] != term), None)
    expected = ours if conflict is None else ours[: at + conflict] + new[conflict:]
    assert log.merge(entries(at + 1, new)) == at + len(new)
    assert [entry.term for entry in log.entries(1, log.last_index)] == expected if expected else log.last_index == 0


def test_merge_never_replaces_a_committed_entry() -> None:
    log = RaftLog(None, entries(1, [1, 1, 1]))
    log.commit_to(2)
    with pytest.raises(ProtocolError, match="entries up to 2 are committed"):
        log.merge(entries(2, [2]))
    assert log.last_index == 3


def test_committed_entries_are_returned_in_batches_and_only_when_durable() -> None:
    log = RaftLog(None, entries(1, [1] * 7))
    log.append(Entry(8, 1, EntryKind.COMMAND, b""))
    log.commit_to(8)
    turns = [[entry.index for entry in log.take_committed(3)] for _ in range(4)]
    assert turns == [[1, 2, 3], [4, 5, 6], [7], []]
    log.begin_write()
    log.end_write()
    assert [entry.index for entry in log.take_committed(3)] == [8]


@given(terms, st.integers(0, 10), st.integers(0, 5))
def test_latest_match_is_the_last_place_where_logs_may_agree(ours: list[int], index: int, term: int) -> None:
    log = RaftLog(None, entries(1, ours))
    naive = max((i for i, t in enumerate(ours, 1) if i <= index and t <= term), default=0)
    assert log.latest_match(index, term)[0] == naive


@given(st.lists(st.integers(0, 30), min_size=1, max_size=20), st.integers(1, 100), st.integers(0, 20))
def test_trailing_entries_respect_both_limits(sizes: list[int], data_bytes: int, count: int) -> None:
    log = RaftLog(None, [Entry(i, 1, EntryKind.COMMAND, b"x" * size) for i, size in enumerate(sizes, 1)])
    first = log.trailing_from(len(sizes), entries=count, data_bytes=data_bytes)
    kept = sizes[first - 1 :]
    assert len(kept) <= count
    assert sum(kept) <= data_bytes
    if first > 1 and len(kept) < count:
        assert sum(kept) + sizes[first - 2] > data_bytes


def send_all_due(sending: Sending, now: float) -> list[int]:
    """The offsets of all chunks that may leave now; each has 10 bytes."""
    offsets: list[int] = []
    while sending.is_due:
        offsets.append(sending.read())
        assert not sending.is_due, "one chunk is read at a time"
        assert sending.sent(offsets[-1], 10, now, is_last=False)
    return offsets


def test_more_snapshot_chunks_are_in_flight_while_responses_are_fast() -> None:
    sending = Sending(1, fast_s=0.1)
    assert send_all_due(sending, 0.0) == [0]
    assert sending.answered(10, 0.05)
    assert send_all_due(sending, 0.05) == [10, 20]
    assert sending.answered(30, 0.1)
    assert send_all_due(sending, 0.1) == [30, 40, 50]
    assert sending.answered(40, 0.9)
    assert send_all_due(sending, 0.9) == []
    assert sending.answered(60, 1.0)
    assert send_all_due(sending, 1.0) == [60]


def test_a_snapshot_restarts_for_a_follower_that_lost_its_chunks() -> None:
    sending = Sending(1, fast_s=0.1)
    for offset in range(0, 50, 10):
        send_all_due(sending, 0.0)
        assert sending.answered(offset + 10, 0.0)
    send_all_due(sending, 0.0)
    assert sending.answered(0, 0.0)
    assert not sending.answered(0, 0.0), "each chunk that was under way is answered so"
    assert 0 in send_all_due(sending, 0.0)


def test_a_snapshot_resumes_from_the_last_response_when_chunks_were_lost() -> None:
    sending = Sending(1, fast_s=0.1)
    send_all_due(sending, 0.0)
    assert sending.answered(10, 0.0)
    assert send_all_due(sending, 0.0) == [10, 20]
    sending.restart()
    assert send_all_due(sending, 1.0) == [10]
    assert sending.answered(30, 1.0), "they had only been late"
    assert send_all_due(sending, 1.0)[0] == 30


def test_nothing_follows_the_last_chunk_of_a_snapshot() -> None:
    sending = Sending(1, fast_s=0.1)
    offset = sending.read()
    assert sending.sent(offset, 10, 0.0, is_last=True)
    assert not sending.is_due
    assert not sending.sent(10, 10, 0.0, is_last=False), "read before that was known"
