"""The first server of a cluster whose servers were all lost: `mesh init -restore` and `mesh agent -restore`."""

import json
import os
import secrets
import socket
import ssl
import time
from base64 import b64encode
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import click
import msgspec
import trio
from msgspec.structs import replace

from agent.cli.common.installation import DATA_DIR
from agent.cli.common.output import printable
from agent.cli.common.terminal import is_interactive
from agent.cli.operations.backup_files import access_report, key_notice, open_archive, read_recovery_key
from agent.cli.setup import contents, host_checks, local_agent
from agent.cli.setup.changes import Changes
from agent.cli.setup.join import hide_arguments
from agent.cluster.gossip.keyring_file import read_keys
from agent.cluster.gossip.servers import SERVER_ROLE
from agent.cluster.joining import configured_servers
from agent.common.config import AgentConfig, prepare_data_dir
from agent.common.config.interfaces import place_of_peer
from agent.server.backups.snapshot_archive import ArchiveMeta, blocks, read_archive
from agent.server.ca.join_check import shared_settings
from agent.server.raft.recovery import require_own_folder
from agent.server.revival import known_clients, load_state, lost_servers, write_data_dir
from agent.system.files import replace_file
from agent.system.net.addresses import Address, join_address, split_address
from agent.system.net.binding import listen_tcp
from agent.system.net.endpoints import resolve
from agent.system.process import locked_data_dir
from agent.system.runtime import Runtime
from agent.upgrade.members import request_nodes
from agent.upgrade.stored_state import state_in_folder
from mesh.acl.owners import name_of
from mesh.ca import agents
from mesh.ca.authority import trust_domain
from mesh.ca.svid import load_certificate
from mesh.errors import ConfigError, InvalidIdentity, MeshError, Refused, Unreachable
from mesh.gossip.fields import host_of
from mesh.gossip.serf_messages import decode_tags
from mesh.model.catalog import VIRTUAL_NETWORK
from mesh.model.formats import Level
from mesh.model.reserved import is_server_service
from mesh.model.security.agent_tls import AgentTls, RecoveryKey
from mesh.names import fold
from mesh.state.backups.encryption import WRONG_KEY, new_recovery_key
from mesh.state.backups.returning_access import returning_access
from mesh.state.backups.sealed import Membership, sealed_copies, unseal
from mesh.state.store import Store

_KEYRING: Final = "serf/local.keyring"
_USED_FILE: Final = "restore-used"  # in the raft folder: `mesh agent -restore` has had its effect
_CONNECT_S: Final = 2.0
_STARTING_S: Final = 10.0  # between the opening of a server's RPC port and its first response
_INSTEAD: Final = (
    "Run `mesh snapshot restore` there, or recover its quorum if it has no leader. To test a backup, run "
    "`mesh snapshot verify`"
)
_NEW_KEYS: Final = "-new-keys restores it, but every client must then join again"


class RestoreSource(msgspec.Struct, frozen=True, kw_only=True):
    """A backup file and the keys that open it. With `new_keys`, its agent CA and gossip key are not restored."""

    path: Path
    keyring: Path | None = None
    recovery_key: str = ""
    gossip_key: bytes = b""  # of the new server's `encrypt`
    new_keys: bool = False

    def __repr__(self) -> str:  # omits the key
        return f"RestoreSource({self.path})"


def rehearse_restore(path: Path, keyring: Path | None, recovery_key: str, *, new_keys: bool = False) -> str:
    """Restore a backup into a temporary directory, and describe its contents. Raises MeshError or OSError."""
    runtime = Runtime()
    meta, store, membership = _read(
        RestoreSource(path=path, keyring=keyring, recovery_key=recovery_key, new_keys=new_keys), runtime
    )
    membership = replace(membership, agent_tls=replace(membership.agent_tls, recovery_key=None))  # keep it off the disk
    lines = (
        f"{path} and this key would restore {meta.datacenter}, as of {_saved_at(meta)}.",
        f"Servers: {_listed(lost_servers(store, membership))}",
        f"Clients: {_listed(known_clients(store, membership))}",
    )
    with TemporaryDirectory() as folder:
        config = AgentConfig(node_name="rehearsal", advertise_address="127.0.0.1", data_dir=folder)
        write_data_dir(config, meta, store, membership, runtime)
    return "\n".join(lines)


def restore_cluster(changes: Changes, backup: RestoreSource, *, node: str, address: str) -> None:
    """Start a server with the backup's state, and print what each host must do."""
    runtime = Runtime()
    meta, store, membership = _read(backup, runtime)
    config = AgentConfig(node_name=node, bind_address=address, advertise_address=address, data_dir=str(DATA_DIR))
    report = "\n".join(_next_steps(store, membership, new_keys=backup.new_keys, is_installed=True))
    if running := _running_server(config, membership, store.cluster_id):
        raise Refused(f"{running}. {_INSTEAD}")
    if membership.servers:
        text = "If they still run, this server disables them as soon as it reaches them"
        click.echo(f"Note: no response from the servers {_listed(membership.servers)}. {text}", err=True)
        if is_interactive() and not changes.dry_run:
            click.confirm("Are they lost for good?", abort=True, err=True)
    gossip_key = b64encode(membership.lan_keys[0]).decode()
    settings = contents.agent_settings(node, address, meta.datacenter, is_server=True)
    settings |= membership.settings
    if not membership.agent_tls.admission.gossip_key:  # a generated key is not the WAN pool's
        settings["encrypt"] = gossip_key
    host_checks.require_compatible(settings, node, meta.datacenter)

    def fill() -> None:
        write_data_dir(config, meta, store, membership, runtime)
        owner = DATA_DIR.stat()
        for path in DATA_DIR.rglob("*"):
            if path.name != "lost+found":
                os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)

    local_agent.write_settings(changes, contents.FIRST_START_FILE, {})  # marks an interrupted command
    local_agent.write_settings(changes, contents.AGENT_FILE, settings, gossip_key)
    local_agent.start_new(changes, partial(changes.make, f"Restore {backup.path} into {DATA_DIR}", fill))
    changes.make("Wait for the leader", local_agent.wait_for_leader)
    if membership.agent_tls.host_tokens:
        changes.make("Wait for this host's ACL token", local_agent.wait_for_host_token)
    changes.remove(contents.FIRST_START_FILE)
    local_agent.keep_running(changes)
    outcome = "would be restored" if changes.dry_run else "is restored"
    click.echo(f"{meta.datacenter} {outcome}, as of {_saved_at(meta)}.\n{report}")
    if (key := membership.agent_tls.recovery_key) and not (key.is_confirmed or changes.dry_run):
        click.echo(key_notice(key.secret))


def restore_agent(config: AgentConfig, backup: RestoreSource, key_argument: str | None) -> None:
    """Fill the data directory for `mesh agent`. A later start needs neither file, and changes nothing.

    Raises ConfigError.
    """
    hide_arguments(key_argument or "")
    if not config.server or config.read_replica or (raft := config.raft_folder) is None:
        raise ConfigError("-restore needs a voting server with a data directory: add -server and -data-dir")
    prepare_data_dir(config)
    try:
        with locked_data_dir(config.data_dir):
            own_id = raft.exists() and (require_own_folder(raft, config.datacenter) or state_in_folder(raft).cluster_id)
            if not own_id:
                backup = replace(backup, recovery_key=read_recovery_key(key_argument), gossip_key=config.gossip_key)
                click.echo(_restore_or_join(config, backup), err=True)
                raft.mkdir(mode=0o700, exist_ok=True)
                replace_file(raft / _USED_FILE, b"")
            elif (raft / _USED_FILE).exists():
                click.echo(f"Note: -restore was used before, and is ignored. To repeat it, move {raft} away", err=True)
            else:
                raise Refused(f"{raft} has a cluster's data. To replace it, stop all servers and move each one's away")
    except (MeshError, OSError) as error:
        raise ConfigError(f"cannot restore {backup.path}: {error}") from error


def _restore_or_join(config: AgentConfig, backup: RestoreSource) -> str:
    """Restore the backup, unless the server can join a running server of its cluster instead. Return the report."""
    runtime = Runtime()
    meta, store, membership = _read(backup, runtime)
    wanted = {"datacenter": meta.datacenter, **membership.settings}
    own = {"datacenter": config.datacenter, "primary_datacenter": config.token_datacenter, **shared_settings(config)}
    # The restored data has the keys, the ACL mode, the default intention and a promoted primary.
    stored = {"encrypt", "acl", "default_intention_policy", membership.agent_tls.primary and "primary_datacenter"}
    lacking = {key: value for key, value in wanted.items() if key not in stored and own.get(key) != value}
    advice = f"the former servers had other settings. Add a configuration file with {json.dumps(lacking)}"
    if lacking.keys() & {"datacenter", "primary_datacenter", "connect"}:
        raise Refused(advice)
    lines = [f"{meta.datacenter} is restored, as of {_saved_at(meta)}.", *([f"Note: {advice}"] if lacking else [])]
    lines += _next_steps(store, membership, new_keys=backup.new_keys, is_installed=False)
    if not ((key := membership.agent_tls.recovery_key) and key.is_confirmed):  # a log must not show a new key
        membership = replace(membership, agent_tls=replace(membership.agent_tls, recovery_key=None))
        lines.append("To encrypt the cluster's backups, run `mesh snapshot key -create`.")
    # The open port shows other servers that this one restores. The imports would delay the agent's opening it again.
    import_module("agent.app"), import_module("agent.server.opening")
    with listen_tcp(config.bind_address, config.ports.server, socket.SOMAXCONN):
        if not (running := _running_server(config, membership, store.cluster_id)):
            write_data_dir(config, meta, store, membership, runtime)
            return "\n".join(lines)
    if not (config.retry_join or config.retry_join_lookups or config.join_token):
        raise Refused(f"{running}. To join it, use -retry-join or -join-token. {_INSTEAD}")
    return f"Note: this server joins its cluster, and does not restore {backup.path}: {running}"


def _next_steps(store: Store, membership: Membership, *, new_keys: bool, is_installed: bool) -> Iterator[str]:
    flag, use = (" -command", "its output on") if is_installed else ("", "`mesh agent` with that -join-token on")
    clients, servers = known_clients(store, membership), lost_servers(store, membership)
    yield access_report(returning_access(Store(), store))
    if returning := clients & membership.clients.keys():
        yield f"Clients that reconnect when this server reaches their last address: {_listed(returning)}"
    if others := clients - returning:
        reason = "the keys are new" if new_keys else "the backup has no gossip address for them"
        yield f"Clients that must join again, because {reason}: {_listed(others)}"
    if not clients:
        yield "The backup has no clients."
    title = "Former servers, which accept writes until you stop them" if new_keys else "Revoked servers"
    yield f"{title}: {_listed(servers)}. Before one joins again, move its data directory elsewhere."
    on_servers = (one for (node, _), one in store.catalog.services.items() if node in map(fold, servers))
    if services := {name for name in map(name_of, on_servers) if not is_server_service(name)}:
        yield f"Services that ran on them, and that you must add again: {_listed(services)}"
    if returning:
        yield (
            f"If the gossip key was rotated after the backup, take the first key in a client's {_KEYRING}, and run "
            "`mesh keyring -install=KEY && mesh keyring -use=KEY` here. Then remove the old key with -remove."
        )
    rejoin = f"`mesh join-token create -replace -node NAME{flag}` here, and {use} that host"
    if not (is_installed or new_keys):
        rejoin = "`mesh join ADDRESS` there, with this server's address"
    yield f"For each client that `mesh members` does not list within a minute, run {rejoin}."
    yield "Repeat all changes since the backup: add later services again, and revoke later servers and leaked tokens."
    yield "Check `mesh user list`: users removed since the backup are back, and unused invitations no longer work."
    yield f"To add servers, run `mesh join-token create -role server -uses 2{flag}`, and {use} each."


def _listed(names: Iterable[str]) -> str:
    return printable(", ".join(sorted(names))) or "none"


def _saved_at(meta: ArchiveMeta) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(meta.saved_at_s))


def _read(backup: RestoreSource, runtime: Runtime) -> tuple[ArchiveMeta, Store, Membership]:
    """Return the state and the membership of the restored cluster."""
    with open_archive(backup.path, backup.recovery_key) as archive:
        meta, state = read_archive(archive, None)
        with state:
            copies = sealed_copies(blocks(state))
            state.seek(0)
            store = load_state(meta, blocks(state), runtime.unix_time_s())
    key: RecoveryKey | None = new_recovery_key(secrets.token_bytes)
    if backup.new_keys:
        membership = _new_membership(store, runtime, backup.gossip_key)
    elif not copies:
        raise Refused(f"the backup has no agent CA, as when its cluster had no gossip key. {_NEW_KEYS}")
    elif not backup.recovery_key or len(copies) == 1:
        membership, key = _open(copies[0], backup), key if len(copies) > 1 else None
    elif opened := unseal(copies[1], [backup.recovery_key.encode()]):
        membership, key = opened, RecoveryKey(secret=backup.recovery_key, is_confirmed=True)
    else:
        raise Refused(f"{backup.path}: {WRONG_KEY}")
    return meta, store, replace(membership, agent_tls=replace(membership.agent_tls, recovery_key=key))


def _open(sealed: bytes, backup: RestoreSource) -> Membership:
    if (keyring := backup.keyring) is None and not backup.gossip_key:
        raise Refused(f"the backup needs its gossip key; pass -keyring with a copy of {_KEYRING} from a member's data")
    try:
        keys = read_keys(keyring) if keyring else (backup.gossip_key,)
    except ValueError as error:
        fix = f"If a server lacks that file, `jq '[.encrypt]' {contents.AGENT_FILE}` prints its contents"
        raise Refused(f"{keyring} is not a copy of a member's {_KEYRING}: {error}. {fix}") from error
    if (membership := unseal(sealed, keys)) is None:
        raise Refused(
            f"{keyring or '`encrypt`'} does not open the backup: it is from another cluster, or the gossip key was "
            f"replaced in between. Use -recovery-key, or the newest backup. {_NEW_KEYS}"
        )
    return membership


def _new_membership(store: Store, runtime: Runtime, gossip_key: bytes) -> Membership:
    """Return the keys and settings that `mesh init` would create."""
    root = agents.create_authority(
        agents.new_key(), serial_number=secrets.randbits(120) | 1, now_s=runtime.unix_time_s()
    )
    has_tokens = store.formats >= Level.HOST_TOKENS
    state = AgentTls((root,), required=True, servers_by_token=True, clients_by_token=True, host_tokens=has_tokens)
    settings = contents.new_cluster_settings("")
    if (network := store.catalog.virtual_ips.network) not in ("", VIRTUAL_NETWORK):
        settings["connect"] = {"virtual_ip_cidr_v4": network}
    if store.intention_default == "allow":
        settings["default_intention_policy"] = "allow"
    return Membership(agent_tls=state, lan_keys=(gossip_key or secrets.token_bytes(32),), settings=settings)


def _running_server(config: AgentConfig, membership: Membership, cluster_id: str) -> str:
    """Describe a server of the backup's cluster that still runs, whose clients would abandon it, or return "".

    Raises Refused if a server in `retry_join` seems to restore at the same time.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    roots = tuple(root.certificate_pem for root in membership.agent_tls.roots)
    identity = f"spiffe://{trust_domain(cluster_id)}/agent/server/".encode()  # also under a later agent CA
    names, configured = trio.run(_possible_servers, config, membership)
    for address in dict.fromkeys((*names, *configured)):
        text = join_address(address)
        with suppress(OSError, InvalidIdentity), socket.create_connection(address, _CONNECT_S) as plain:
            plain.settimeout(_STARTING_S if address in configured else _CONNECT_S)
            try:
                with context.wrap_socket(plain) as tls:
                    certificate = load_certificate(tls.getpeercert(binary_form=True) or b"")
            except TimeoutError, ConnectionResetError:
                if address in configured:
                    raise Refused(f"{text} does not respond, and may restore too; use -restore on one server") from None
                continue
            if identity in certificate.tbs_certificate_bytes or agents.is_signed_by(certificate, roots):
                return f"the server {names.get(address, address[0])} still runs at {text}"
    return ""


async def _possible_servers(config: AgentConfig, membership: Membership) -> tuple[dict[Address, str], list[Address]]:
    """Return the names of the servers that the backup or its clients know, by address, and those in `retry_join`."""
    names = {address: name for name, text in membership.servers.items() if (address := split_address(text))}
    clients = list(filter(None, map(split_address, membership.clients.values())))
    for node in await request_nodes(config.gossip_lan, membership.lan_keys, clients):
        if (tags := decode_tags(node.meta)).get("role") == SERVER_ROLE and tags.get("port", "").isdecimal():
            names[host_of(node.address), int(tags["port"])] = node.name
    configured: list[Address] = []
    for address in await configured_servers(config, port := config.ports.server):
        with suppress(Unreachable):
            configured += await resolve(join_address(address), default_port=port, timeout_s=_CONNECT_S)

    def is_other(address: Address) -> bool:
        is_bound = config.bind_address in ("0.0.0.0", "::") and place_of_peer(address[0]) == "machine"
        return address[1] != port or not (is_bound or address[0] in (config.bind_address, config.advertise_address))

    return {address: names[address] for address in filter(is_other, names)}, list(filter(is_other, configured))
