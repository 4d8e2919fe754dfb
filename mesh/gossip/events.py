"""Events that a gossip node reports to the agent: membership changes, user events and queries."""

import msgspec

from mesh.gossip.members import Member
from mesh.gossip.query_messages import Query


class MemberJoined(msgspec.Struct, frozen=True):
    """A member joined, or came back after it had failed or left. Also emitted when the local member starts."""

    member: Member


class MemberUpdated(msgspec.Struct, frozen=True):
    """A live member changed its tags, or is no longer leaving."""

    member: Member


class MemberFailed(msgspec.Struct, frozen=True):
    """A member was declared dead without announcing a leave."""

    member: Member


class MemberLeft(msgspec.Struct, frozen=True):
    """A member left gracefully, or a failed one was forced to leave."""

    member: Member


class MemberReaped(msgspec.Struct, frozen=True):
    """A failed or left member was removed from the member list."""

    member: Member


class MemberRejected(msgspec.Struct, frozen=True):  # positional: matched like the other events
    """A live node did not pass the rule `admit_member`, and is no member. The event may be repeated."""

    member: Member
    reason: str


class NameConflicted(msgspec.Struct, frozen=True):
    """Another node at `address`:`port` claimed the name of `member`, and the claim was rejected."""

    member: Member
    address: str
    port: int


class UserEventReceived(msgspec.Struct, frozen=True):
    """A user event arrived. It is emitted once on every member, including the one that fired it."""

    time: int  # Lamport time
    name: str
    payload: bytes


class QueryReceived(msgspec.Struct, frozen=True):
    """The event for a Serf query that is addressed to this node.

    To respond, call `GossipNode.queries.answer` before the time `deadline`.
    """

    query: Query
    deadline: float


MemberEvent = MemberJoined | MemberUpdated | MemberFailed | MemberLeft | MemberReaped
GossipEvent = MemberEvent | MemberRejected | NameConflicted | UserEventReceived | QueryReceived
