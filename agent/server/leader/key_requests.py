"""The leader's decision whether an agent obtains the private key of a stored certificate."""

from functools import partial

import trio

from agent.cluster.state.guard import Guard
from agent.common.rpc.calls import PrivateKeyCall
from mesh.acl.agents import ANY_NODE
from mesh.errors import NotFound, PermissionDenied
from mesh.model.catalog import Service
from mesh.model.config.config_entry import ConfigEntry
from mesh.names import fold
from mesh.rules.effective.compiler import ConfigCompiler
from mesh.rules.gateways.certificates import entry_key, material_in, missing_problem
from mesh.rules.gateways.compiler import GatewayCompiler
from mesh.rules.gateways.key_access import KeyUse, refers_to, require_key_permission
from mesh.rules.traffic.credentials import CredentialRef
from mesh.rules.traffic.effective import Entries
from mesh.state.store import Store

_NO_TLS = "no listener or TLS policy of the proxy uses it as a certificate"
_NO_LOGIN = "no login of the gateway uses it, or the Gateway needs a ReferenceGrant for it"


class KeyRequests:
    """The handler of `PrivateKeyCall`, the only call besides a snapshot that returns such a key."""

    def __init__(self, store: Store, guard: Guard, datacenter: str) -> None:
        self._store = store
        self._guard = guard
        self._compiler = ConfigCompiler()
        self._gateways = GatewayCompiler(datacenter)
        self._one_at_a_time = trio.CapacityLimiter(1)

    async def answer(self, call: PrivateKeyCall) -> ConfigEntry:
        """Return the entry with its key.

        Raise PermissionDenied unless the caller is the node's agent and the proxy's token is entitled to the key.
        Raise NotFound unless the catalog has the proxy on that node, and the proxy refers to the certificate.
        """
        agent = call.asker.agent  # from the caller's certificate; empty for a server
        if agent not in ("", ANY_NODE) and fold(agent) != fold(call.node):
            raise PermissionDenied(f"Permission denied: the agent of {agent} cannot obtain keys for another node")
        proxy = self._store.catalog.services.get((fold(call.node), fold(call.proxy_id)))
        if proxy is None or proxy.proxy is None:
            raise NotFound("the proxy is not in the catalog yet")
        use = require_key_permission(await self._guard.authorizer(call.asker, call), proxy, call.ref)
        entry, entries = self._store.config.with_key(*entry_key(call.ref)), self._store.config.rows.copy()
        if entry is None or material_in(entry).holds != call.ref.part:  # no reference names an issuer's keys
            raise NotFound(missing_problem(call.ref).message)
        # Compiling thousands of routes for the first time would delay Raft's heartbeats.
        is_used = partial(self._refers_to, entries, proxy, call.ref, use)
        if not await trio.to_thread.run_sync(is_used, limiter=self._one_at_a_time):
            raise NotFound(_NO_LOGIN if call.ref.part else _NO_TLS)
        return entry

    def _refers_to(self, entries: Entries, proxy: Service, ref: CredentialRef, use: KeyUse) -> bool:
        config = self._compiler.compile(entries)
        return refers_to(config, self._gateways.compile(config), proxy, ref, use)
