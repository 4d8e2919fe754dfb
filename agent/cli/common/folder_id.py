"""The identity of a folder for `mesh apply -prune`: a random ID in a file that is committed with the folder.

The file also has the folder's path in its repository, so that a copy cannot prune what the original has created.
"""

import re
import secrets
from pathlib import Path
from typing import Final

from mesh.errors import ConfigError

ID_FILE: Final = ".mesh-folder"
_CONTENT: Final = re.compile(r"([0-9a-f]{16}) (.+)")
_ROOT: Final = "."  # of a repository, whose name differs between checkouts


def folder_id(folder: Path) -> str:
    """Return the folder's ID, or "" if it has none. Raises ConfigError."""
    file = folder / ID_FILE
    try:
        found = _CONTENT.fullmatch(file.read_text("utf-8", "replace").strip())
    except FileNotFoundError, NotADirectoryError:
        return ""
    except OSError as error:
        raise ConfigError(f"cannot read {file}: {error.strerror}") from error
    if found is None:
        raise ConfigError(f"{file} is damaged; restore it from Git, or delete it and apply with -adopt")
    path, is_in_git = _place(folder)
    if found[2] != path and (is_in_git or found[2].rpartition("/")[2] not in (path, _ROOT)):
        raise ConfigError(
            f"{file} belongs to the folder {found[2]}. If this folder is a copy, delete that file. If it was moved, "
            f"change the path in the file to {path}"
        )
    return found[1]


def new_folder_id(folder: Path, *, dry_run: bool) -> str:
    """Return an unused ID, and store it in the folder unless `dry_run` is true. Raises ConfigError."""
    new = secrets.token_hex(8)
    try:
        if not dry_run:
            (folder / ID_FILE).write_text(f"{new} {_place(folder)[0]}\n", "utf-8")
    except OSError as error:
        raise ConfigError(f"cannot write {folder / ID_FILE}: {error.strerror}") from error
    return new


def _place(folder: Path) -> tuple[str, bool]:
    """Return the folder's path in its Git repository and True, or else its name and False."""
    folder = folder.resolve()
    root = next((one for one in (folder, *folder.parents) if (one / ".git").exists()), None)
    return (folder.name, False) if root is None else (folder.relative_to(root).as_posix(), True)
