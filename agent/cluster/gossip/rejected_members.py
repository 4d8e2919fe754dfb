"""The agents that were rejected as too old, so that a server also rejects their RPC calls.

Such an agent can still find the servers through a member of the release before this one, which admits its own
predecessor. An RPC connection has no release, so the caller is recognized by the name in its certificate, or else by
its address.
"""

import logging
from typing import Final

import msgspec

from agent.system.tasks.subscribers import Subscribers
from mesh.gossip.events import GossipEvent, MemberJoined, MemberRejected, MemberUpdated
from mesh.gossip.links import is_linked
from mesh.gossip.members import Member

_LOG = logging.getLogger("mesh.gossip")

MEMBERS_MAX: Final = 16_384  # beyond that, the earliest rejection is forgotten


class _Rejection(msgspec.Struct, frozen=True, kw_only=True):
    address: str  # empty for a linked member, which may be behind NAT
    reason: str


class RejectedMembers:
    """The rejected agents of this datacenter and the rejected servers of others, each until it is admitted again."""

    def __init__(self) -> None:
        self.additions = Subscribers[[]]()
        self._rejections: dict[tuple[str, str], _Rejection] = {}  # by datacenter and node name

    def handle_event(self, event: GossipEvent, *, is_wan: bool = False) -> None:
        """Record a rejection or an admission. The names in the WAN pool end with their datacenter."""
        match event:
            case MemberRejected(member, reason):
                self._add(_key(member, is_wan=is_wan), member, reason)
            case MemberJoined(member) | MemberUpdated(member):
                self._rejections.pop(_key(member, is_wan=is_wan), None)

    def _add(self, key: tuple[str, str], member: Member, reason: str) -> None:
        is_new = key not in self._rejections
        self._rejections[key] = _Rejection(address="" if is_linked(member) else member.address, reason=reason)
        if len(self._rejections) > MEMBERS_MAX:
            del self._rejections[next(iter(self._rejections))]
        if is_new:
            _LOG.warning("rejected the member at %s: %s", member.address, reason)
            self.additions.tell()

    def reason_for(self, datacenter: str, node: str) -> str:
        """Return why this node was rejected, or "" if it was not."""
        rejection = self._rejections.get((datacenter, node))
        return "" if rejection is None else rejection.reason

    def reason_at(self, address: str) -> str:
        """Return why a member at this IP address was rejected, or "" if none was."""
        return next((rejection.reason for rejection in self._rejections.values() if rejection.address == address), "")


def _key(member: Member, *, is_wan: bool) -> tuple[str, str]:
    datacenter = member.tags.get("dc", "")
    return datacenter, member.name.removesuffix(f".{datacenter}") if is_wan else member.name
