"""The data directory of a new server that continues a cluster from its backup, after all of its servers were lost."""

import shutil
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from agent.cluster.ca.agent_certificate import SavedIdentity, save_identity
from agent.cluster.gossip.keyring_file import KeyringFile
from agent.common.config import AgentConfig, node_id
from agent.server.backups.snapshot_archive import ArchiveMeta
from agent.server.ca.agent_authority import trust_of
from agent.server.leader.catalog import SERVER_SERVICE
from agent.server.raft.disk import LOG_RESERVE_BYTES
from agent.server.raft.recovery import RESTORED_FILE, note_cluster
from agent.server.raft.store import SqliteRaftStore
from agent.system.files import replace_file, sync_folder
from agent.system.net.addresses import join_address
from agent.system.runtime import Runtime
from mesh.acl.gateway_tokens import tokens_of_node
from mesh.acl.host_tokens import tokens_of_host
from mesh.ca import agents
from mesh.errors import Refused
from mesh.gossip.snapshot import Snapshot, encode_snapshot
from mesh.model.check import SERF_HEALTH_ID
from mesh.model.command import AclDelete, Deregister, FormatsBegin
from mesh.model.formats import LEVEL
from mesh.model.security.agent_tls import AgentKey
from mesh.names import fold
from mesh.raft.messages import Configuration, HardState, Server, SnapshotMeta
from mesh.raft.ready import Write
from mesh.state.backups.kept_credentials import delete_invitations
from mesh.state.backups.sealed import Membership
from mesh.state.snapshot import capture, restore_store
from mesh.state.store import Store
from mesh.state.tables.admissions import AdmissionTable

# Agents ignore what is older than their latest index, and the lost cluster went on after its backup. The new index
# therefore follows the clock, faster than any cluster writes. It stays exact in JSON for 25,000 years.
INDEXES_PER_S: Final = 10_000


def lost_servers(store: Store, membership: Membership) -> set[str]:
    """Return the names of the servers at the time of a backup."""
    listed = (store.catalog.nodes[node].node for node, service in store.catalog.services if service == SERVER_SERVICE)
    return {*membership.servers, *listed}


def known_clients(store: Store, membership: Membership) -> set[str]:
    """Return the names of the clients at the time of a backup, except the revoked ones."""
    listed = {
        one.node for key, one in store.catalog.nodes.items() if (key, fold(SERF_HEALTH_ID)) in store.catalog.checks
    }
    return (listed | (membership.clients.keys() - membership.agent_tls.revoked)) - lost_servers(store, membership)


def load_state(meta: ArchiveMeta, chunks: Iterable[bytes], now_s: float) -> Store:
    """Return a backup's state, with its new index in `restored_index`. Raises ProtocolError if it is corrupt."""
    index = max(meta.index + 1, int(now_s * INDEXES_PER_S))
    store = restore_store(chunks, written_at=index)
    store.restored_index = index
    delete_invitations(store, index)
    store.catalog.virtual_ips.skip_unknown()
    if not store.cluster_id:
        raise Refused("the backup was saved before its cluster had a CA; use a later one")
    return store


def write_data_dir(
    config: AgentConfig, meta: ArchiveMeta, store: Store, membership: Membership, runtime: Runtime
) -> None:
    """Fill the data directory of a server without a cluster, as the only voter. `store` is from `load_state`.

    The lost servers are revoked, so that clients reject one that returns with its data.
    """
    folder, node = Path(config.data_dir), config.node_name
    voter = Server(node_id(config, runtime.new_uuid), join_address((config.advertise_address, config.ports.server)))
    # The revocation must be later than the lost servers' certificates, also if this host's clock is behind.
    now_s, index = max(runtime.unix_time_s(), meta.saved_at_s + 3.0), store.restored_index
    lost = lost_servers(store, membership)
    for name in sorted(lost):
        store.apply(index, Deregister(name), set())
        if tokens := (*tokens_of_node(store.acl, name), *tokens_of_host(store.acl, name)):
            store.apply(index, AclDelete("token", tokens), set())
    store.apply(index, FormatsBegin(LEVEL), set())
    store.restore_id = runtime.new_uuid()
    store.agent_tls = replace(
        membership.agent_tls,
        join_tokens=(),  # they may have been used or revoked since
        revoked=membership.agent_tls.revoked | dict.fromkeys(sorted(lost), now_s - 2.0),  # certificates have seconds
        lost_servers=membership.servers,
        create_index=index,
        modify_index=index,
    )
    entries = store.admissions.all() if membership.admissions is None else membership.admissions
    ended = set(map(fold, lost))
    kept = (entry for entry in entries if entry.kind != "token" and fold(entry.node) not in ended)
    store.admission_table = AdmissionTable(kept, index)
    key, root = agents.new_key(), store.agent_tls.roots[0]
    request = agents.load_request(agents.request(key, node))
    for one in (*membership.agent_keys, AgentKey(node, agents.pin_of(request), now_s + agents.LEAF_LIFE_S)):
        store.agent_keys.restore_row(one)
    chain_pem = agents.sign(
        root,
        request,
        "server",
        node=node,
        datacenter=meta.datacenter,
        cluster_id=store.cluster_id,
        serial_number=runtime.random_source("restore").getrandbits(120) | 1,
        now_s=now_s,
        admitted_at_s=now_s,
    )

    raft = folder / "raft.restoring"  # an interrupted restore must leave no cluster behind
    shutil.rmtree(raft, ignore_errors=True)
    raft.mkdir(mode=0o700)
    replace_file(raft / RESTORED_FILE, b"")
    note_cluster(raft, meta.datacenter, store.cluster_id, store.formats)
    save_identity(raft, SavedIdentity(agents.key_pem(key), chain_pem, trust_of(store, now_s), authority=root))
    log = SqliteRaftStore(raft, LOG_RESERVE_BYTES)
    try:
        log.load()
        log.write(Write(HardState(meta.term), (), ()))
        log.save_snapshot(SnapshotMeta(index, meta.term, Configuration((voter,))), capture(store)())
    finally:
        log.close()
    revoked = set(map(fold, membership.agent_tls.revoked))
    clients = dict(sorted(membership.clients.items(), key=lambda item: fold(item[0]) in revoked))
    _write_pool(folder, "local", membership.lan_keys, clients)
    operators_keys = () if membership.agent_tls.admission.gossip_key else membership.lan_keys
    _write_pool(folder, "remote", membership.wan_keys or operators_keys, membership.remote_servers)
    shutil.rmtree(folder / "raft", ignore_errors=True)  # of a server that has waited for the lost cluster
    raft.rename(folder / "raft")
    sync_folder(folder)


def _write_pool(folder: Path, pool: str, keys: tuple[bytes, ...], peers: Mapping[str, str]) -> None:
    """Store a gossip pool's keys, and its members as the peers of a previous run, which the agent rejoins."""
    if problem := KeyringFile(str(folder), pool, b"").save(keys):
        raise Refused(problem)
    replace_file(folder / "serf" / f"{pool}.snapshot", encode_snapshot(Snapshot(peers)).encode())
