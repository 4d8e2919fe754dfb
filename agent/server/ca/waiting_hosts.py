"""The hosts that have asked to join and need an approval. Only the leader lists them, because they keep asking."""

from typing import Final

from agent.common.rpc.calls import WaitingHost

FORGOTTEN_S: Final = 60.0  # a waiting agent asks every few seconds
HOSTS_MAX: Final = 256
HOSTS_PER_ADDRESS_MAX: Final = 16  # so that one stranger cannot displace all others


class WaitingHosts:
    """The waiting hosts, each with the time of its latest request."""

    def __init__(self) -> None:
        self._asked_at: dict[WaitingHost, float] = {}

    def add(self, host: WaitingHost, now: float) -> bool:
        """Record a request. Return whether the host is new and there is room for it."""
        listed = self.current(now)
        is_new = host not in listed
        neighbours = sum(other.address == host.address for other in listed)
        if is_new and (len(listed) >= HOSTS_MAX or neighbours >= HOSTS_PER_ADDRESS_MAX):
            return False
        self._asked_at[host] = now
        return is_new

    def remove(self, pin: str) -> None:
        """Forget the host with this key."""
        self._asked_at = {host: at for host, at in self._asked_at.items() if host.pin != pin}

    def current(self, now: float) -> tuple[WaitingHost, ...]:
        """Return the hosts that have asked recently."""
        self._asked_at = {host: at for host, at in self._asked_at.items() if now - at < FORGOTTEN_S}
        return tuple(self._asked_at)
