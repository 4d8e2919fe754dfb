"""Whether the servers reject a client agent for good.

A host stops its sidecars once it is revoked, so that must be certain. A rejected connection carries no code, and may
only mean that the certificate has expired by the server's clock. The agent therefore reads that server's revocations,
on a connection without a certificate.
"""

import logging
import random
from collections.abc import Callable, Sequence
from typing import Final

import trio

from agent.common.rpc import RpcPool
from agent.common.rpc.calls import CALLS, TrustCall, decode_result
from agent.common.rpc.port_tls import PortTls
from agent.system.net.addresses import Address, join_address
from mesh.ca import agents
from mesh.errors import MeshError

_LOG = logging.getLogger("mesh.ca")

CALL_S: Final = 5.0
PAUSE_S: Final = 2.0


class Rejections:
    """A task that looks for a revocation whenever a server rejects a connection of one of the `pools`.

    `on_time` receives the server's time, by which an agent with a wrong clock sees that it must renew.
    """

    def __init__(
        self, port: PortTls, pools: Sequence[RpcPool], rng: random.Random, on_time: Callable[[Address, float], None]
    ) -> None:
        self._port = port
        self._pools = pools
        self._rng = rng
        self._on_time = on_time
        self._is_revoked = False
        self._server: Address = ("", 0)
        self._rejected = trio.Event()
        for pool in pools:
            pool.rejections.add(self._handle_rejection)

    @property
    def is_final(self) -> bool:
        """True if this agent is known to be revoked or replaced."""
        return any(pool.is_replaced or (pool.is_rejected and self._is_revoked) for pool in self._pools)

    def _handle_rejection(self, server: Address) -> None:
        self._server = server
        self._rejected.set()

    async def run(self) -> None:
        """Examine the rejections until one turns out to be a revocation."""
        while not self._is_revoked:
            await self._rejected.wait()
            self._rejected = trio.Event()
            await self._read_revocations(self._server)
            await trio.sleep(PAUSE_S)

    async def _read_revocations(self, server: Address) -> None:
        port = self._port
        pool = RpcPool(self._rng, on_time=self._on_time, tls=port.without_certificate())
        async with trio.open_nursery() as nursery:
            await nursery.start(pool.run)
            try:
                identity = agents.read_agent(agents.load_pem(port.shown.chain_pem).public_bytes(agents.DER))
                call = TrustCall(node=identity.node)
                trust = decode_result(call, await pool.call(server, CALLS.encode(call), timeout_s=CALL_S))
                self._is_revoked = identity.is_revoked(trust, may_be_operators=bool(port.given.roots))
            except MeshError as error:
                _LOG.debug("cannot read the revocations of %s: %s", join_address(server), error)
            nursery.cancel_scope.cancel()
