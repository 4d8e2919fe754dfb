"""The names that this host owns (`mesh.acl.owners`), followed in order to notice when it loses one."""

import logging
import random
from collections.abc import Awaitable, Callable, Set
from typing import Final

import trio

from agent.cluster.state.backend import Backend
from agent.cluster.state.follow import follow_reads
from agent.cluster.state.stored_inputs import StoredInputs
from mesh.acl.owners import FORMER, covers, owned
from mesh.model.acl import AclMode, AclOwner
from mesh.model.query import GetAclMode, IndexedResult, ListAcl, ReadOptions
from mesh.names import fold
from mesh.wire import Codec

_LOG = logging.getLogger("mesh.acl")

_KEY: Final = b"owned names"
_NAMES: Final[Codec[tuple[str, ...]]] = Codec(tuple[str, ...])


class OwnedNames:
    """A task that reads the host's names after each change of ACLs, and passes the revoked ones to `on_loss`."""

    def __init__(
        self, backend: Backend, stored: StoredInputs, node: str, on_loss: Callable[[Set[str]], Awaitable[None]]
    ) -> None:
        self._backend = backend
        self._stored = stored
        self._node = fold(node)
        self._on_loss = on_loss
        self._revoked: set[str] = set()  # from a server, which also runs names that it does not own

    async def run(self, has_token: trio.Event, rng: random.Random) -> None:
        """Follow the names until cancelled. Only a host that has its own token can have any."""
        await has_token.wait()
        await follow_reads(self._read, lambda _: None, name="the names of this host", rng=rng, query=GetAclMode())

    async def _read(self, options: ReadOptions) -> IndexedResult[AclMode]:
        known = self._stored.get(_KEY, _NAMES, ())
        result = await self._backend.read(GetAclMode(), options)
        if result.meta.index != options.min_index:
            row = await self._row_of(self._node)
            names = owned(row)
            revoked = {name for name in row.lost if not any(covers(pattern, name) for pattern in row.granted)}
            missing = set(known) - names
            # A name is also missing after the restore of an older backup, which must not stop its service.
            lost = (missing and missing & owned(await self._row_of(FORMER))) | (revoked - self._revoked)
            self._revoked = revoked
            if lost:
                _LOG.warning("this host may no longer run %s", ", ".join(sorted(lost)))
                await self._on_loss(lost)
            self._stored.put(_KEY, tuple(sorted(names)), "rule" if lost else "setting")
        return result

    async def _row_of(self, node: str) -> AclOwner:
        rows = (await self._backend.read(ListAcl("owner", node), ReadOptions())).value
        return next((row for row in rows if isinstance(row, AclOwner)), AclOwner(node=node))
