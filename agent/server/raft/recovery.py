"""Startup steps for the raft directory: compatibility checks and quorum recovery with `peers.json`."""

import logging
from pathlib import Path

import msgspec

from agent.server.raft.disk import remedy
from agent.server.raft.store import SqliteRaftStore
from agent.system.files import replace_file
from agent.system.net.addresses import split_address
from agent.system.version import VERSION
from mesh.errors import ConfigError, ProtocolError, StorageFailed
from mesh.model.formats import LEVEL
from mesh.parsing.strict_json import MalformedJson, decode
from mesh.raft.messages import Configuration, Server, check_configuration

_LOG = logging.getLogger("mesh.server")

FORMAT = 1
"""Format version of the raft directory at log format level 0 (see `mesh.model.formats`).

The stored version is FORMAT plus the level. An older release rejects a higher version because it would lose part of the
log.
"""
_ORIGIN_FILE = "origin.json"
PEERS_FILE = "peers.json"
RESTORED_FILE = "just-restored"  # from a restore on a new server until its first start
DIVERGED_FILE = "diverged"
"""Marker file that `agent.server.auditor` writes when the state has diverged. It prevents a restart on that state."""


class _Origin(msgspec.Struct, frozen=True):
    """The contents of `raft/origin.json`: the release, datacenter and cluster that the directory belongs to."""

    format: int
    version: str
    datacenter: str
    cluster_id: str = ""


class _Peer(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One entry of `raft/peers.json`, with Consul's field names."""

    id: str
    address: str
    non_voter: bool = False


def require_own_folder(folder: Path, datacenter: str) -> str:
    """Check that this server may use the raft directory, and return the cluster ID stored there ("" if unknown).

    Creates `origin.json` if it is missing. Raises ConfigError if the directory belongs to another datacenter, has a
    newer format, or is marked as holding a state that has diverged from that of the other servers.
    """
    if (folder / DIVERGED_FILE).exists():
        raise ConfigError(f"data_dir: {folder} can no longer be used: {(folder / DIVERGED_FILE).read_text()}")
    path = folder / _ORIGIN_FILE
    try:
        if not path.exists():
            note_cluster(folder, datacenter, "", 0)
            return ""
        found = msgspec.json.decode(path.read_bytes(), type=_Origin)
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror}") from error
    except (msgspec.DecodeError, ValueError) as error:
        raise ConfigError(f"{path}: cannot be parsed ({error}); restore it from a backup, or remove it") from error
    if found.format > FORMAT + LEVEL:
        raise ConfigError(
            f"data_dir: {folder} was written by mesh {found.version} in format {found.format}, and this is mesh "
            f"{VERSION}, which reads up to format {FORMAT + LEVEL}: run the newer version, or keep this folder and "
            "set another data_dir"
        )
    if found.datacenter != datacenter:
        raise ConfigError(
            f"data_dir: {folder} belongs to a server of datacenter {found.datacenter}, and this agent is configured "
            f"for {datacenter}: correct datacenter or data_dir. To move a server, give it a new data_dir"
        )
    return found.cluster_id


def stored_level(folder: Path) -> int | None:
    """Return the format level of a raft directory's log, or None if it is new or `require_own_folder` rejects it."""
    try:
        return msgspec.json.decode((folder / _ORIGIN_FILE).read_bytes(), type=_Origin).format - FORMAT
    except OSError, ValueError:
        return None


def last_start(folder: Path) -> tuple[str, float]:
    """Return the version that has last used a raft directory, and when it started there. Raises OSError."""
    path = folder / _ORIGIN_FILE
    try:
        return msgspec.json.decode(path.read_bytes(), type=_Origin).version, path.stat().st_mtime
    except ValueError:
        return "", 0.0


def note_cluster(folder: Path, datacenter: str, cluster_id: str, level: int) -> None:
    """Record in the raft directory's `origin.json` which datacenter and cluster the directory belongs to.

    `level` is the Raft log's format level (see `mesh.model.formats`). The call blocks, and raises StorageFailed if the
    file cannot be written.
    """
    path = folder / _ORIGIN_FILE
    try:
        replace_file(path, msgspec.json.encode(_Origin(FORMAT + level, VERSION, datacenter, cluster_id)))
    except OSError as error:
        raise StorageFailed(f"{path}: {error.strerror}; {remedy(error)}") from error


def recover_quorum(store: SqliteRaftStore, folder: Path, node_id: str) -> None:
    """Replace the Raft configuration with the servers in `peers.json`, if that file exists, then delete the file.

    Raises ConfigError and changes nothing if the file is invalid. After a crash, the next start repeats the recovery.
    """
    path = folder / PEERS_FILE
    try:
        data = path.read_bytes()
    except FileNotFoundError:
        return
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror}") from error
    former = store.configuration()
    if former is None:
        raise ConfigError(
            f"{path}: this server has no state to recover a cluster from. Put the file on the servers that still have "
            "their Raft data. Remove it here, and this server will join them as a new server"
        )
    configuration = _configuration(path, data, former)
    if node_id not in configuration.server_ids:
        named = ", ".join(f"{one.node_id} at {one.address}" for one in configuration.voters + configuration.learners)
        raise ConfigError(f"{path}: does not name this server, whose ID is {node_id}; it lists {named}")
    store.set_configuration(configuration)
    path.unlink()
    _LOG.warning(
        "recovered the Raft configuration from %s and deleted that file. The voters are now %s; they were %s. "
        "Never restart a removed voter with its old data",
        path,
        ", ".join(configuration.voter_ids),
        ", ".join(former.voter_ids),
    )


def _configuration(path: Path, data: bytes, former: Configuration) -> Configuration:
    """Return the Raft configuration described by `data`, the contents of the `peers.json` file at `path`.

    As in Consul, each entry is an object with an ID and an address, or only an address. In the latter case, the ID is
    looked up in `former`, the previous configuration. Raises ConfigError if the file is invalid.
    """
    try:
        rows = decode(data)
        if not isinstance(rows, list) or not rows:
            raise ConfigError(f"{path}: must be a list of servers")
        peers = [
            _known_peer(path, row, former) if isinstance(row, str) else msgspec.convert(row, _Peer) for row in rows
        ]
        for peer in peers:
            if split_address(peer.address) is None:
                raise ConfigError(f"{path}: {peer.address!r} is not a valid host:port address")
        servers = sorted((Server(peer.id, peer.address), peer.non_voter) for peer in peers)
        configuration = Configuration(
            tuple(server for server, non_voter in servers if not non_voter),
            tuple(server for server, non_voter in servers if non_voter),
        )
        check_configuration(configuration)
    except (MalformedJson, msgspec.ValidationError, ProtocolError) as error:
        raise ConfigError(
            f'{path}: {error}; it should look like [{{"id": "<node ID>", "address": "10.0.0.1:8300"}}]'
        ) from error
    return configuration


def _known_peer(path: Path, address: str, former: Configuration) -> _Peer:
    for server in former.voters + former.learners:
        if server.address == address:
            return _Peer(server.node_id, address)
    raise ConfigError(f"{path}: {address} is not a known server address; for a new address, also specify the ID")
