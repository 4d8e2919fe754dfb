"""The RPC calls that manage cluster peerings. The leader handles them, because it holds the streams."""

from typing import ClassVar

import msgspec

from agent.rpc.call import LeaderCall


class GenerateTokenCall(LeaderCall[str], frozen=True, tag="peering_token"):
    """A request for a peering token."""

    repeatable: ClassVar[bool] = False

    name: str
    meta: dict[str, str] = msgspec.field(default_factory=dict)
    external_addresses: tuple[str, ...] = ()


class EstablishCall(LeaderCall[None], frozen=True, tag="peering_establish"):
    """A request to establish a peering with another cluster's token."""

    repeatable: ClassVar[bool] = False

    name: str
    token: str
    meta: dict[str, str] = msgspec.field(default_factory=dict)

    def __repr__(self) -> str:  # omits the token
        return f"EstablishCall({self.name!r})"


class DeletePeeringCall(LeaderCall[None], frozen=True, tag="peering_delete"):
    """A request to delete a peering, if it exists."""

    name: str


class StreamTimes(msgspec.Struct, frozen=True):
    """The Unix times of a stream's last heartbeat and its last updates, or None if there was none."""

    heartbeat_s: float | None = None
    received_s: float | None = None
    sent_s: float | None = None


class StreamTimesCall(LeaderCall[dict[str, StreamTimes]], frozen=True, tag="peering_times"):
    """A request for the times of each peering's latest stream."""

    held: ClassVar[bool] = False
