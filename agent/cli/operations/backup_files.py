"""The recovery key on the command line, and the opening of backup files."""

import errno
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryFile, gettempdir
from typing import IO, Final

import click

from agent.cli.common.output import printable
from agent.cli.setup.join import argument_value, hide_arguments
from mesh.errors import ProtocolError, Refused

KEY_PATH: Final = "/v1/operator/backups/key"


def read_recovery_key(given: str | None) -> str:
    """Return the key in the argument of -recovery-key, or in the file that it names."""
    if given is None:
        return ""
    from mesh.state.backups.encryption import KEY_PREFIX, is_recovery_key

    hide_arguments(given)
    if not is_recovery_key(key := argument_value(given)):
        hint = (
            f"{given[1:]} has other text, of {len(key)} characters" if given[:1] == "@" else "for a file, write @FILE"
        )
        raise click.BadParameter(f"a recovery key is {KEY_PREFIX} with 64 hex digits; {hint}")
    return key


recovery_key_flag = click.option(
    "-recovery-key",
    callback=lambda _context, _parameter, given: read_recovery_key(given),
    metavar="KEY",
    help="The backup's recovery key, or @FILE.",
)
keyring_flag = click.option(
    "-keyring", type=click.Path(path_type=Path), help="Instead, for a plain snapshot: a member's serf/local.keyring."
)


def key_notice(key: str) -> str:
    """Return the paragraph that asks the operator to store a new recovery key."""
    return (
        "\nBackups cannot be restored without this recovery key. Store it outside the cluster, then run "
        f"`mesh snapshot key -confirm`:\n  {key}"
    )


def access_report(
    returned: Sequence[str], ended: Sequence[str] = (), withheld: Sequence[str] = (), kept: Sequence[str] = ()
) -> str:
    """Describe the access that a restore brings back, the access that it ends, and the changes that outlast it."""
    lines = [] if returned else ["The restore brings back no access."]
    for heading, listed in (
        ("Review the access that the restore brings back:", returned),
        ("The restore ends or restricts this access:", ended),
        ("Ended or removed since the snapshot, and not restored:", withheld),
        ("Added or changed since the snapshot, and still in effect:", kept),
    ):
        lines += (heading, *(f"  {line}" for line in listed)) if listed else ()
    return "\n".join(map(printable, lines))


@contextmanager
def open_archive(path: Path, recovery_key: str, look_up: Callable[[], str] = str) -> Iterator[IO[bytes]]:
    """Yield the snapshot archive in a file, decrypted if necessary. Raises Refused if it is unreadable or corrupt."""
    from agent.server.backups.snapshot_archive import is_encrypted
    from mesh.state.backups.encryption import decrypt

    try:
        with path.open("rb") as file:
            if not is_encrypted(file):
                if recovery_key:
                    click.echo(
                        f"Note: {path} is not encrypted, so the key does not prove that it is unaltered", err=True
                    )
                yield file
                return
            if not (key := recovery_key or look_up()):
                raise Refused(
                    f"{path} is encrypted; pass -recovery-key, with the key from `mesh init` or `mesh snapshot key`"
                )
            with TemporaryFile() as archive:
                archive.writelines(decrypt(file.read, key))
                archive.seek(0)
                yield archive
    except ProtocolError as error:
        raise Refused(f"{path}: {error}") from error
    except OSError as error:
        if error.errno == errno.ENOSPC:
            raise Refused(f"{gettempdir()} has no space to unpack {path}; set TMPDIR") from error
        raise Refused(f"cannot read {path}: {error.strerror}") from error
