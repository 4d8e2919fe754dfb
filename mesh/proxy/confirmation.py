"""How the destination decides on a call whose caller cannot know that the instance is fit for it.

A caller does not know that for a standby (`mesh.model.last_resort`), nor for any instance while its own host reaches no
server or its own agent is down. It then sends a **condition** with the call. The instance's sidecar passes the call
only if the instance's checks pass now, and if it still has the tags and metadata for which the caller has selected it.
Otherwise it declines the call like one that found the port closed (`mesh.proxy.app_unreachable`), so that the
application receives nothing and the caller tries elsewhere.

A request carries its condition in a header. A TCP relay begins with it, on a connection for which the sidecars have
agreed on `port_selection.conditional_relay_protocol`. All other calls carry nothing, and cost nothing. A call to a
dialed address never has a condition, because its caller has chosen the instance.

A condition is `?`, followed by a word for each tag or metadata pair: `+` if the instance must have it, `-` if it must
not, and its digest. Digests keep the condition short, and free of users' text.
"""

import hashlib
from collections.abc import Iterable
from typing import Final

import msgspec

from mesh.model.check import CheckDefinition

CONDITION_HEADER: Final = b"mesh-condition"
CHECKS_PASS: Final = "?"  # the condition for an instance that was not selected by a role
WORDS_MAX: Final = 64  # of a condition; it must fit into one TLS record
RELAY_CONDITION_END: Final = b"\n"


class OwnHealth(msgspec.Struct, frozen=True, kw_only=True):
    """The health of a sidecar's instance, as its agent last knew it."""

    passes: bool
    tags: tuple[str, ...] = ()
    is_repeatable: bool = False  # the worker can follow its health without the agent
    checks: tuple[CheckDefinition, ...] = ()  # those that the worker runs for that


class AgentPresence:
    """What a worker knows of its agent."""

    def __init__(self) -> None:
        self.is_down = False  # so the worker's endpoints may be outdated
        self.has_failed = False  # it has been down for longer than a restart takes


def _digest(text: str) -> str:
    return hashlib.blake2b(text.encode(errors="replace"), digest_size=6).hexdigest()


def tag_digest(tag: str) -> str:
    """Return the digest of a tag. DNS and prepared queries ignore its letter case."""
    return _digest(f"tag {tag.lower()}")


def metadata_digest(key: str, value: str) -> str:
    return _digest(f"metadata {key}={value}")


def condition_for(required: Iterable[str], forbidden: Iterable[str]) -> str:
    """Return the condition that an instance's checks pass, and that it has or lacks these digests."""
    words = [*["+" + digest for digest in sorted(required)], *["-" + digest for digest in sorted(forbidden)]]
    return " ".join([CHECKS_PASS, *words[:WORDS_MAX]])


class Confirmer:
    """The decision of one sidecar on the calls that have a condition."""

    def __init__(self, agent: AgentPresence, own: OwnHealth, metadata: tuple[tuple[str, str], ...]) -> None:
        self._agent = agent
        self._own = own
        self._metadata = metadata
        self._digests: set[str] | None = None  # most sidecars never need them
        self.passes = own.passes  # while the agent is down, the worker's own runs of the checks update it

    def confirms(self, condition: str) -> bool:
        """Return whether a call with this condition may reach the application."""
        words = condition.split()[1:]
        is_unknown = self._agent.has_failed and (len(words) > 0 or not self._own.is_repeatable)
        if is_unknown or not self.passes:
            return False
        return all((word[1:] in self._own_digests()) == word.startswith("+") for word in words)

    def _own_digests(self) -> set[str]:
        if self._digests is None:
            self._digests = {tag_digest(tag) for tag in self._own.tags}
            self._digests.update([metadata_digest(key, value) for key, value in self._metadata])
        return self._digests
