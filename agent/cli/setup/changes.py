"""The changes of one command: they are printed as they are made, and undone if a later one fails."""

import os
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

import click

from agent.cli.common.output import printable
from agent.system.files import replace_file
from mesh.errors import CodedError

dry_run_flag = click.option("-dry-run", is_flag=True, help="Run the checks, and print the changes without making them.")
HIDDEN = "(hidden)"
_ACL = "system.posix_acl_access"


class Changes:
    """A log of changes. In a dry run it only prints them, with the contents of files."""

    def __init__(self, *, dry_run: bool) -> None:
        self.dry_run = dry_run
        self._undo: list[Callable[[], object]] = []
        self._next_step = ""

    def make[T](self, description: str, action: Callable[[], T], details: str = "") -> T | None:
        """Print `description`, an imperative, and run `action`. A dry run prints `details` and returns None."""
        click.echo(printable(f"==> {description}"), err=True)
        if not self.dry_run:
            return action()
        click.echo(details, nl=False)
        return None

    def on_failure(self, undo: Callable[[], object]) -> None:
        """Call `undo` if the command fails later. Such functions are called in reverse order."""
        if not self.dry_run:
            self._undo.append(undo)

    def keep(self, next_step: str) -> None:
        """Undo none of the changes so far, because the cluster depends on them. A failure then prints `next_step`."""
        self._undo.clear()
        self._next_step = next_step

    def make_folder(self, path: Path, mode: int, owner: tuple[int, int] = (-1, -1)) -> None:
        """Create a directory and its parents, unless it exists. `owner` is a user ID and a group ID."""
        if path.exists() or self.dry_run:
            return
        self.make_folder(path.parent, 0o755)
        path.mkdir(mode)
        self.on_failure(path.rmdir)
        os.chown(path, *owner)
        path.chmod(mode)  # whatever the umask

    def write(self, path: Path, text: str, mode: int, *, group: int = -1, secret: str = "") -> None:
        """Create or replace a file. A dry run prints its text without `secret`."""

        def write() -> None:
            self._keep(path)
            _write(path, text.encode(), mode, group)

        self.make(f"Write {path}", write, text.replace(secret, HIDDEN) if secret else text)

    def remove(self, path: Path) -> None:
        def remove() -> None:
            self._keep(path)
            path.unlink()

        self.make(f"Remove {path}", remove)

    def _keep(self, path: Path) -> None:
        if path.exists():
            former = path.stat()
            self.on_failure(
                partial(_write, path, path.read_bytes(), former.st_mode & 0o777, former.st_gid, former.st_uid)
            )
        else:
            self.on_failure(partial(path.unlink, missing_ok=True))

    def roll_back(self) -> str:
        """Undo all changes, and return a sentence about the result."""
        if not self._undo:
            return self._next_step or "Nothing was changed."
        problems = []
        while self._undo:
            try:
                self._undo.pop()()
            except (CodedError, OSError) as error:
                problems.append(str(error))
        return f"Not all changes could be undone: {'; '.join(problems)}" if problems else "All changes were undone."


def _write(path: Path, data: bytes, mode: int, group: int, user: int = -1) -> None:
    acl = b""
    with suppress(OSError):  # most files have none
        acl = os.getxattr(path, _ACL, follow_symlinks=False)
    replace_file(path, data)
    with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW)) as file:  # the agent's user owns its data directory
        os.fchown(file.fileno(), user, group)
        if acl:
            os.setxattr(file.fileno(), _ACL, acl)
        os.fchmod(file.fileno(), mode)


@contextmanager
def transaction(*, dry_run: bool) -> Iterator[Changes]:
    """Yield a log of changes, and roll them back after an error, Ctrl-C, SIGTERM or the loss of the terminal."""
    changes = Changes(dry_run=dry_run)
    former = {number: signal.signal(number, signal.default_int_handler) for number in (signal.SIGTERM, signal.SIGHUP)}
    try:
        yield changes
    except (CodedError, OSError) as error:
        raise click.ClickException(f"{error}\n{changes.roll_back()}") from error
    except BaseException:
        click.echo(changes.roll_back(), err=True)
        raise
    finally:
        for number, handler in former.items():
            signal.signal(number, handler)
    if dry_run:
        click.echo("Dry run: nothing was changed.", err=True)
