"""`mesh snapshot save|restore|inspect|decode`."""

import json
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from io import BytesIO
from pathlib import Path
from typing import IO, TYPE_CHECKING, NoReturn

import click

from agent.cli.common.client import Api, connect
from agent.cli.common.flags import GoCommand, GoGroup, api_flags, format_flag, json_only_flag
from agent.cli.common.output import print_json, print_table
from agent.cli.common.propagation import waits_for_proxies
from agent.cli.security.agent_tls import ACL_MODE, acl_summary

if TYPE_CHECKING:
    from agent.server.backups.snapshot_archive import ArchiveMeta

_FILENAME_PARTS = {"version": "Version", "dc": "Datacenter", "node": "NodeName"}  # in the agent's Config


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
@api_flags
def save(*, file: Path, facts: str, **_: object) -> None:
    """Save a snapshot of the cluster's state to FILE. Only you can read the file, as it contains the CA's key."""
    from agent.server.backups.snapshot_archive import read_archive
    from agent.system.files import replace_file
    from mesh.errors import ProtocolError

    api = connect()
    if facts:
        file = file.with_stem("-".join((file.stem, *_filename_parts(api, facts.split(",")))))
    data = api.call("GET", "/v1/snapshot").content
    try:
        meta, state = read_archive(BytesIO(data), None)
        state.close()
        replace_file(file, data)
    except ProtocolError as error:
        _fail(f"the downloaded snapshot is incomplete or corrupt: {error}; try again")
    except OSError as error:
        _fail(f"cannot write {file}: {error.strerror}")
    else:
        click.echo(f"Saved and verified snapshot to index {meta.index}")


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
@click.argument("file", type=click.Path(path_type=Path))
@api_flags
@waits_for_proxies
def restore(*, file: Path, **_: object) -> None:
    """Replace the cluster's entire state with the snapshot in FILE. The snapshot is verified first."""
    api = connect()
    try:
        data = file.read_bytes()
    except OSError as error:
        api.fail(f"cannot read {file}: {error.strerror}")
    before = api.aside(ACL_MODE)
    api.call("PUT", "/v1/snapshot", body=data)
    click.echo("Restored snapshot")
    after = api.aside(ACL_MODE)
    if before and isinstance(after, dict) and after != before:
        click.echo(f"This cluster now has the snapshot's ACL mode and tokens. {acl_summary(after)}", err=True)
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
@format_flag
def inspect(*, file: Path, with_keys: bool, depth: int, prefix: str, output_format: str) -> None:
    """Verify the snapshot in FILE and summarize its contents. Needs no agent."""
    from agent.server.backups.snapshot_archive import blocks
    from mesh.state.snapshot import contents, contents_by_key

    with _open(file) as (meta, state):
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
@json_only_flag
def decode(*, file: Path) -> None:
    """Print the snapshot in FILE as JSON, one object per line. The output includes private keys and KV values."""
    import msgspec

    from agent.server.backups.snapshot_archive import blocks
    from mesh.state.snapshot import frames

    with _open(file) as (meta, state):
        _print_row("SnapshotHeader", msgspec.to_builtins(meta))
        for frame in frames(blocks(state)):
            name = type(frame).__name__.removesuffix("Rows")
            for row in getattr(frame, "rows", (frame,)):
                _print_row(name, msgspec.to_builtins(row))


def _print_row(name: str, data: object) -> None:
    click.echo(json.dumps({"Type": name, "Data": data}))


@contextmanager
def _open(file: Path) -> Iterator[tuple["ArchiveMeta", IO[bytes]]]:
    """Open and verify a snapshot archive. Exit if it cannot be read."""
    from agent.server.backups.snapshot_archive import read_archive
    from mesh.errors import ProtocolError

    try:
        with file.open("rb") as archive:
            meta, state = read_archive(archive, None)
    except ProtocolError as error:
        _fail(f"{file}: {error}")
    except OSError as error:
        _fail(f"cannot read {file}: {error.strerror}")
    with state:
        yield meta, state
