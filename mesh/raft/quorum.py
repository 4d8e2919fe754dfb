"""Quorum arithmetic: majorities, commit indexes and election outcomes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Literal


def majority(voters: int) -> int:
    """Return the size of a quorum of `voters`. Any two quorums share a voter."""
    return voters // 2 + 1


def quorum_value[Number: (int, float)](values: Sequence[Number]) -> Number:
    """Return the largest number that a majority of `values` is equal to or above.

    `values` has one number per voter and must not be empty. Given each voter's last stored index, the result is the
    commit index (Raft paper, figure 2). Given contact times, it is the time of the last contact with a quorum.
    """
    return sorted(values, reverse=True)[majority(len(values)) - 1]


def vote_outcome(voters: Sequence[str], votes: Mapping[str, bool]) -> Literal["won", "lost", "pending"]:
    """Return the outcome of an election, given the votes so far. Votes from non-voters are ignored."""
    granted = sum(1 for voter in voters if votes.get(voter) is True)
    refused = sum(1 for voter in voters if votes.get(voter) is False)
    needed = majority(len(voters))
    if granted >= needed:
        return "won"
    return "lost" if len(voters) - refused < needed else "pending"
