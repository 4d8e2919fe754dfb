"""Detection that this agent runs on a copy of another host's disk, with the same node name and node ID.

The pool gives the name to the copy as soon as the original seems to fail, for example while it restarts. The data
directory therefore has the agent's last accepted address. An agent at another address stops if its twin responds at
that one, and the new address is accepted after an hour without such a response. An agent that still has the accepted
address never stops, whatever the pool says. A stop stores nothing, so a copy can start once the original is gone.
"""

import logging
from contextlib import suppress
from pathlib import Path

import trio

from agent.cluster.gossip.driver import GossipDriver
from agent.system.files import replace_file
from agent.system.net.addresses import Address, join_address, split_address
from mesh.errors import ConfigError, MeshError

_LOG = logging.getLogger("mesh.agent")

FILE = "last-address"
START_TIMEOUT_S = 1.0  # the longest delay for a host that has moved; `find_original` waits longer
INTERVAL_S = 5.0
ACCEPT_AFTER_S = 3600.0


class CopyDetector:
    """A task that looks for a running agent with this agent's name and ID at this agent's former address."""

    def __init__(self, gossip: GossipDriver, data_dir: str) -> None:
        self._gossip = gossip
        self._path = Path(data_dir) / FILE if data_dir else None
        self._accepted: Address | None = None
        if self._path is not None:
            with suppress(OSError, ValueError):
                self._accepted = split_address(self._path.read_text().strip())

    async def require_no_original(self) -> None:
        """Raise ConfigError if the original responds. Call this before gossip starts, which would claim the name."""
        with trio.move_on_after(START_TIMEOUT_S):
            if (former := self._former()) and await self._has_twin_at(former):
                raise self._error(former)

    async def find_original(self) -> ConfigError | None:
        """Return the error with which to stop if the original responds, or None once this address is accepted."""
        former, until = self._former(), trio.current_time() + ACCEPT_AFTER_S
        while former and trio.current_time() < until and not self._is_reassigned(former):
            if await self._has_twin_at(former):
                return self._error(former)
            await trio.sleep(INTERVAL_S)
        if self._path is not None and self._accepted != self._own():
            try:
                await trio.to_thread.run_sync(replace_file, self._path, f"{join_address(self._own())}\n".encode())
            except OSError as error:
                _LOG.warning("cannot write %s, so a copy of this host may take its place: %s", self._path, error)
        return None

    def _own(self) -> Address:
        own = self._gossip.local_member()
        return own.address, own.port

    def _former(self) -> Address | None:
        return None if self._accepted == self._own() else self._accepted

    def _is_reassigned(self, former: Address) -> bool:
        return any((one.address, one.port) == former and one.status == "alive" for one in self._gossip.members())

    async def _has_twin_at(self, former: Address) -> bool:
        try:
            return await self._gossip.has_twin_at(former)
        except MeshError:
            return False

    def _error(self, former: Address) -> ConfigError:
        return ConfigError(
            f"this host is a copy of {self._gossip.local_member().name}, which runs at {former[0]} with the same node "
            "name and ID, so its agent does not run. To add it as a new host, move its data and configuration "
            "directories elsewhere, give it another host name, and join it anew. To replace the original, stop "
            "that for good, and start this agent"
        )
