"""A server's source of the sealed part of its backups (see `mesh.state.backups.sealed`)."""

import secrets
from collections.abc import Callable, Iterable, Mapping

from agent.cluster.gossip.driver import GossipDriver
from agent.cluster.gossip.servers import parse_server
from agent.system.net.addresses import join_address
from mesh.state.backups.sealed import NONCE_BYTES, Membership, seal
from mesh.state.snapshot import capture
from mesh.state.store import Store


class SealingBackups:
    """The capture of backups. `settings` are the configuration keys that all servers share."""

    def __init__(
        self, store: Store, datacenter: str, lan: GossipDriver, wan: GossipDriver | None, settings: Mapping[str, object]
    ) -> None:
        self._store = store
        self._datacenter = datacenter
        self._lan = lan
        self._wan = wan
        self._settings = dict(settings)

    def capture(self) -> Callable[[], Iterable[bytes]]:
        """Take a backup, as `mesh.state.snapshot.capture` does. Without a gossip key, nothing can be sealed."""
        store = self._store
        if not (_keys(self._lan) and store.agent_tls.roots):
            return capture(store, as_backup=True)
        membership, recovery_key = self._membership(), store.agent_tls.recovery_key
        keys = (membership.lan_keys[0], *([recovery_key.secret.encode()] if recovery_key else []))

        def sealed() -> tuple[bytes, ...]:
            return tuple(seal(membership, secrets.token_bytes(NONCE_BYTES), key) for key in keys)

        return capture(store, as_backup=True, sealed=sealed)

    def trust(self) -> object:
        """Return a value that changes with the hosts, owners, rules and secrets.

        Agents register their instances and health again after a restore, and the KV store may change constantly.
        """
        store = self._store
        tables = (store.acl, store.config, store.intentions, store.roots, store.peerings, store.prepared_queries)
        indexes = (store.catalog.indexes.nodes, store.intention_default_index, *(table.index for table in tables))
        return indexes, self._membership()

    def _membership(self) -> Membership:
        clients, servers = {}, {}
        for one in sorted(self._lan.members(), key=lambda one: one.status != "alive"):
            if server := parse_server(one, self._datacenter):
                servers[one.name] = join_address(server.address)
            elif one.status != "left":
                clients[one.name] = join_address((one.address, one.port))
        wan = () if self._wan is None else self._wan.members()
        remote = (one for one in wan if one.tags.get("dc") != self._datacenter and one.status != "left")
        return Membership(
            agent_tls=self._store.agent_tls,
            agent_keys=tuple(self._store.agent_keys.rows.values()),
            admissions=table.all() if (table := self._store.admission_table) else None,
            lan_keys=_keys(self._lan),
            wan_keys=_keys(self._wan),
            clients=clients,
            servers=servers,
            remote_servers={one.name: join_address((one.address, one.port)) for one in remote},
            settings=self._settings,
        )


def _keys(pool: GossipDriver | None) -> tuple[bytes, ...]:
    return () if pool is None or pool.keyring is None else tuple(pool.keyring.keys)
