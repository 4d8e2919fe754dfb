"""`mesh snapshot save|restore|verify|key|inspect|decode`."""

import json
import os
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from io import BytesIO
from pathlib import Path
from typing import IO, TYPE_CHECKING, NoReturn

import click

from agent.cli.common.client import Api, CallFailed, connect
from agent.cli.common.flags import FreeCommand, GoCommand, GoGroup, api_flags, format_flag, json_only_flag
from agent.cli.common.live_calls import confirm, yes_flag
from agent.cli.common.output import print_json, print_table, printable
from agent.cli.common.platform import require_linux
from agent.cli.common.propagation import waits_for_proxies
from agent.cli.operations.backup_files import KEY_PATH, access_report, keyring_flag, open_archive, recovery_key_flag
from agent.cli.security.agent_tls import ACL_MODE, TLS, acl_summary, rows_of
from agent.common.parsing.user_files import ARCHIVE_BYTES_MAX
from mesh.errors import ProtocolError, Refused

if TYPE_CHECKING:
    from agent.server.backups.snapshot_archive import ArchiveMeta

_FILENAME_PARTS = {"version": "Version", "dc": "Datacenter", "node": "NodeName"}  # in the agent's Config
_BACKUPS = "/v1/operator/backups"
_CREATE_KEY = "run `mesh snapshot key -create` on a server"


@click.group(cls=GoGroup)
def snapshot() -> None:
    """Back up and restore the cluster's state."""


def _fail(message: str) -> NoReturn:
    click.echo(f"Error: {message}", err=True)
    raise SystemExit(1)


@snapshot.command()
@click.argument("file", type=click.Path(path_type=Path))
@click.option(
    "-append-filename",
    "facts",
    default="",
    metavar="version,dc,node,status",
    help="Append these values to the file name, before the extension. `status` is leader or follower.",
)
@click.option("-unencrypted", is_flag=True, help="Do not encrypt the file, although there is a recovery key.")
@api_flags
def save(*, file: Path, facts: str, unencrypted: bool = False, **_: object) -> None:
    """Save the cluster's state to FILE, encrypted with the recovery key if the cluster has one.

    Only you can read the file, as it contains tokens and the CA's key. Without ACLs, run the command on a server.
    """
    from agent.server.backups.snapshot_archive import is_encrypted, read_archive
    from agent.system.files import replace_file
    from mesh.state.backups.encryption import decrypt

    api = connect()
    if facts:
        file = file.with_stem("-".join((file.stem, *_filename_parts(api, facts.split(",")))))
    response = api.call("GET", "/v1/snapshot", None if unencrypted else {"encrypt": ""})
    data = response.content
    needs_key = is_encrypted(BytesIO(data))
    secret = _key_of_server() if needs_key else ""
    is_readable = bool(secret) or not needs_key
    try:
        if is_readable:
            archive = b"".join(decrypt(BytesIO(data).read, secret)) if needs_key else data
            read_archive(BytesIO(archive), None)[1].close()
        replace_file(file, data)
    except ProtocolError as error:
        _fail(f"the downloaded snapshot is incomplete or corrupt: {error}; try again")
    except OSError as error:
        _fail(f"cannot write {file}: {error.strerror}")
    outcome = "Saved and verified" if is_readable else "Saved"
    click.echo(f"{outcome} snapshot to index {response.headers['X-Consul-Index']}")
    if needs_key:
        advice = "" if is_readable else " To verify the file, run `mesh snapshot verify` with that key."
        click.echo(f"The file opens only with the recovery key, which `mesh snapshot key` prints.{advice}", err=True)
    elif not unencrypted:
        click.echo(
            f"Note: the file has tokens and private keys in clear text. To encrypt later ones, {_CREATE_KEY}.", err=True
        )


def _filename_parts(api: Api, wanted: Collection[str]) -> Iterator[str]:
    """Yield the strings that -append-filename adds to the snapshot's file name.

    `wanted` selects among the agent's version, datacenter, node name and leader status, which come in that order.
    """
    unknown = set(wanted) - {*_FILENAME_PARTS, "status"}
    if unknown:
        raise click.BadParameter(f"{unknown.pop()!r} is not one of {', '.join(_FILENAME_PARTS)} or status")
    about = api.get("/v1/agent/self")
    assert isinstance(about, dict)
    config, statistics = about["Config"], about["Stats"]
    assert isinstance(config, dict)
    assert isinstance(statistics, dict)
    for name, field in _FILENAME_PARTS.items():
        if name in wanted:
            yield str(config[field])
    if "status" in wanted:
        server = statistics.get("consul")
        yield "leader" if isinstance(server, dict) and server.get("leader") == "true" else "follower"


@snapshot.command()
@click.option("-create", is_flag=True, help="Create a key unless there is one, and so start to encrypt backups.")
@click.option("-confirm", is_flag=True, help="Record that you have stored the key, which ends the reminders.")
@click.option("-rotate", is_flag=True, help="Replace the key. Earlier backups still need the old one.")
@api_flags
def key(*, create: bool, confirm: bool, rotate: bool, **_: object) -> None:
    """Print the recovery key, which encrypts backups and saved snapshots. Run it on a server."""
    if create + confirm + rotate > 1:
        raise click.UsageError("specify at most one of -create, -confirm and -rotate")
    api = connect()
    if confirm:
        api.put(f"{KEY_PATH}/confirm")
        click.echo("The recovery key is marked as stored.")
        return
    if create or rotate:
        replaces_key = rotate and bool(_key_of_server())
        found = api.call("PUT", KEY_PATH, {"rotate": "true"} if rotate else None).json()
        if replaces_key:
            click.echo("Note: the new key opens only later backups. Keep the previous key for earlier ones.", err=True)
        if isinstance(tls := api.aside(TLS), dict) and not tls["GossipEncrypted"]:
            click.echo("Note: without a gossip key, a restore needs -new-keys, and all clients join again.", err=True)
    else:
        found = api.call("GET", KEY_PATH, None if api.aside("/v1/status/leader") else {"stale": ""}).json()
    click.echo(found["Key"])
    if not found["Confirmed"]:
        click.echo("Store the key outside the cluster, then run `mesh snapshot key -confirm`.", err=True)


@snapshot.command(cls=FreeCommand)
@click.argument("file", type=click.Path(path_type=Path))
@recovery_key_flag
@keyring_flag
@click.option("-new-keys", is_flag=True, help="Test `mesh init -restore -new-keys`.")
def verify(*, file: Path, new_keys: bool, recovery_key: str, keyring: Path | None) -> None:
    """Prove that FILE and your copy of the key would restore a cluster that has lost all servers.

    The command restores into a temporary directory, and deletes that. It contacts no agent.
    """
    if bool(recovery_key or new_keys) == bool(keyring):
        raise click.UsageError("specify either -recovery-key or -keyring")
    require_linux("snapshot verify")
    from agent.cli.setup.changes import transaction
    from agent.cli.setup.restore import rehearse_restore

    with transaction(dry_run=False):  # so that SIGTERM and SIGHUP delete the directory too
        click.echo(rehearse_restore(file, keyring, recovery_key, new_keys=new_keys))


def _key_of_server() -> str:
    """Return the cluster's recovery key, or "" unless the agent is a server and the token may read the key."""
    found = connect().aside(KEY_PATH, {"stale": ""})
    return str(found["Key"]) if isinstance(found, dict) else ""


def _is_encrypted(file: Path) -> bool:
    from agent.server.backups.snapshot_archive import is_encrypted

    with file.open("rb") as opened:
        return is_encrypted(opened)


def _adopt_key(api: Api, key: str) -> None:
    """Give a cluster without a recovery key the backup's, before it has the data. Exit if it remains without one."""
    try:
        api.attempt("PUT", f"{KEY_PATH}/adopt", body={"Key": key})
    except CallFailed as error:
        if any(server.get("RecoveryKey") == "none" for server in rows_of(api.aside(_BACKUPS))):
            api.fail(
                f"nothing was restored, because this cluster would write the data to unencrypted backups. It could "
                f"not adopt the recovery key: {error}. To give it a new key, {_CREATE_KEY}, and repeat the restore"
            )
    else:
        click.echo("This cluster encrypts its backups with that recovery key.", err=True)


def _print_preview(preview: dict[str, list[str]], *, revert_access: bool) -> None:
    click.echo(access_report(preview["Returned"], preview["Ended"], preview["Withheld"], preview["Kept"]), err=True)
    if (preview["Kept"] or preview["Withheld"]) and not revert_access:
        click.echo("To rewind tokens, users and peerings too, add -revert-access.", err=True)
    for warning in preview["Warnings"]:
        click.echo(printable(f"Warning: {warning}"), err=True)


@snapshot.command(cls=FreeCommand)
@click.argument("file", type=click.Path(path_type=Path))
@recovery_key_flag
@click.option(
    "-revert-access", is_flag=True, help="Also rewind credentials: deleted ones return, and later tokens end."
)
@click.option("-dry-run", is_flag=True, help="Only list the access and the recent calls that change.")
@yes_flag
@api_flags
@waits_for_proxies
def restore(
    *, file: Path, recovery_key: str = "", revert_access: bool = False, dry_run: bool = False, **_: object
) -> None:
    """Replace the cluster's rules and keys with those of the snapshot in FILE.

    The command first lists the access and the recent calls that this allows or denies, and asks at a terminal.
    Deleted tokens, users and peerings stay deleted, and later tokens stay valid, as does your own. Running hosts keep
    their services and addresses. Without ACLs, run the command on a server.

    A cluster without a recovery key adopts the one that decrypts FILE.
    """
    api = connect()
    try:
        with open_archive(file, recovery_key, _key_of_server) as archive:
            if os.fstat(archive.fileno()).st_size > ARCHIVE_BYTES_MAX:
                raise Refused(f"{file}: larger than {ARCHIVE_BYTES_MAX} bytes, the size limit for a restore")
            data = archive.read()
    except Refused as error:
        api.fail(str(error))
    params = {"revert-access": ""} if revert_access else None
    _print_preview(api.call("POST", "/v1/snapshot/dry-run", params, body=data).json(), revert_access=revert_access)
    if dry_run:
        return
    confirm("Restore the snapshot?")
    if recovery_key and _is_encrypted(file):  # a plain file does not prove that the key is typed correctly
        _adopt_key(api, recovery_key)
    before = api.aside(ACL_MODE)
    api.call("PUT", "/v1/snapshot", params, body=data)
    click.echo("Restored snapshot")
    after = api.aside(ACL_MODE)
    if before and isinstance(after, dict) and after != before:
        click.echo(f"This cluster now has the snapshot's ACL mode and tokens. {acl_summary(after)}", err=True)
        click.echo("If its management token is lost, `mesh acl bootstrap` explains how to replace it.", err=True)
    datacenters = api.aside("/v1/catalog/datacenters")
    if isinstance(datacenters, list) and len(datacenters) > 1:
        text = (
            "if this is the primary datacenter, each secondary whose ACLs or config entries differ pauses replication"
        )
        click.echo(f"Note: {text}. Run `mesh replication resume` there.", err=True)


@snapshot.command(cls=GoCommand)
@click.argument("file", type=click.Path(path_type=Path))
@click.option("-kvdetails", "with_keys", is_flag=True, help="Also show the size of the key-value store by key prefix.")
@click.option(
    "-kvdepth",
    "depth",
    type=click.IntRange(min=1),
    default=2,
    show_default=True,
    help="Group keys by this many path segments.",
)
@click.option("-kvfilter", "prefix", default="", help="Count only the keys with this prefix.")
@recovery_key_flag
@format_flag
def inspect(
    *, file: Path, with_keys: bool, depth: int, prefix: str, output_format: str, recovery_key: str = ""
) -> None:
    """Verify the snapshot in FILE and summarize its contents. Needs no agent, except to look up a recovery key."""
    from agent.server.backups.snapshot_archive import blocks
    from mesh.state.snapshot import contents, contents_by_key

    with _open(file, recovery_key) as (meta, state):
        found, keys = contents(blocks(state)), dict[str, tuple[int, int]]()
        if with_keys:
            state.seek(0)
            keys = contents_by_key(blocks(state), depth, prefix)
    about = {"ID": meta.id, "Size": meta.size, "Index": meta.index, "Term": meta.term, "Version": meta.version}
    if output_format == "json":
        shown = {"Meta": about | {"Datacenter": meta.datacenter}, "Stats": _statistics(found)}
        print_json(shown | ({"StatsKV": _statistics(keys)} if with_keys else {}))
        return
    for name, value in about.items():
        click.echo(f"{name:<12} {value}")
    for heading, counted in (("Type", found), ("Key Name", keys)):
        if counted:
            click.echo()
            rows = [[str(cell) for cell in row.values()] for row in _statistics(counted)]
            total = sum(size for _, size in counted.values())
            print_table([heading, "Count", "Size"], [*rows, ["Total", "", str(total)]])


def _statistics(counted: dict[str, tuple[int, int]]) -> list[dict[str, str | int]]:
    """Convert a map from name to (count, size in bytes) to rows for `mesh snapshot inspect`, largest size first."""
    ordered = sorted(counted.items(), key=lambda item: (-item[1][1], item[0]))
    return [{"Name": name, "Count": count, "Sum": size} for name, (count, size) in ordered]


@snapshot.command(cls=GoCommand)
@click.argument("file", type=click.Path(path_type=Path))
@recovery_key_flag
@json_only_flag
def decode(*, file: Path, recovery_key: str = "") -> None:
    """Print the snapshot in FILE as JSON, one object per line. The output includes private keys and KV values."""
    import msgspec

    from agent.server.backups.snapshot_archive import blocks
    from mesh.state.snapshot import frames

    with _open(file, recovery_key) as (meta, state):
        _print_row("SnapshotHeader", msgspec.to_builtins(meta))
        for frame in frames(blocks(state)):
            name = type(frame).__name__.removesuffix("Rows")
            for row in getattr(frame, "rows", (frame,)):
                _print_row(name, msgspec.to_builtins(row))


def _print_row(name: str, data: object) -> None:
    click.echo(json.dumps({"Type": name, "Data": data}))


@contextmanager
def _open(file: Path, recovery_key: str) -> Iterator[tuple[ArchiveMeta, IO[bytes]]]:
    """Open and verify a snapshot archive. Exit if it cannot be read."""
    from agent.server.backups.snapshot_archive import read_archive

    try:
        with open_archive(file, recovery_key, _key_of_server) as archive:
            meta, state = read_archive(archive, None)
    except Refused as error:
        _fail(str(error))
    with state:
        yield meta, state
