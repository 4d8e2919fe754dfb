"""A server's record of when each agent was last known to have all updates."""

from collections.abc import Mapping
from typing import Final

from mesh.subscriptions.messages import HEARTBEAT_S

STALE_S: Final = 3 * HEARTBEAT_S  # the silence after which an agent also gives up its stream


class Contacts:
    """The time of each agent's last contact. It outlasts the agent's stream, which no server reports once it ends."""

    def __init__(self) -> None:
        self._at: dict[str, float] = {}

    def update(self, ages_s: Mapping[str, float | None], now: float) -> None:
        """Record the age of each agent's stream, or None for an agent without one. Forget all other agents.

        An agent that never had a stream counts from the first update that lists it, so its age is a lower bound.
        """
        former, self._at = self._at, {}
        for node, age_s in ages_s.items():
            known = [at for at in (former.get(node), None if age_s is None else now - age_s) if at is not None]
            self._at[node] = max(known, default=now)

    def ages_s(self, now: float) -> dict[str, float]:
        """Return the seconds since each agent's last contact."""
        return {node: now - at for node, at in self._at.items()}
