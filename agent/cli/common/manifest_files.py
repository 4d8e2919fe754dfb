"""The files that `-f` names. A file that cannot be read raises ConfigError."""

import os
import re
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from agent.cli.common.value_file import print_note
from agent.common.parsing.user_files import MANIFEST_BYTES_MAX, display_name, file_bytes, files_below
from mesh.errors import ConfigError, format_list

_ENDINGS = (".yaml", ".yml", ".json")
_SUBMODULES = ".gitmodules"
_SUBMODULE_PATH = re.compile(rb'^\s*path\s*=\s*"?(.+?)"?\s*$', re.MULTILINE)
_NAMED_MAX = 20  # a folder may be a whole repository


def read_manifests(
    files: Iterable[str], endings: Sequence[str] = _ENDINGS, *, is_complete: bool = False
) -> dict[str, bytes]:
    """Return the contents of files and folders by name, and print a note about what is left out of a folder.

    With `is_complete`, a part that cannot be read is an error, because -prune would delete what it has.
    """
    texts: dict[str, bytes] = {}
    size = 0
    for given in files:
        paths: Sequence[str | Path] = [given if given == "-" else Path(given)]
        if given != "-" and Path(given).is_dir():
            paths = _files_in(Path(given), endings, is_complete=is_complete)
        for path in paths:
            data = texts[display_name(path)] = file_bytes(path, MANIFEST_BYTES_MAX)
            if is_complete and not data:
                raise ConfigError(f"{path} is empty, as after a failed command; to prune what it had, delete it")
            if (size := size + len(data)) > MANIFEST_BYTES_MAX:
                raise ConfigError(f"the input has more than {MANIFEST_BYTES_MAX} bytes; use it in self-contained parts")
    return texts


def _files_in(folder: Path, endings: Sequence[str], *, is_complete: bool) -> list[Path]:
    unreadable: list[str] = []
    hidden: list[Path] = []
    found = list(files_below(folder, unreadable.append, hidden))
    unreadable += (f"{path} is a Git submodule that is not checked out" for path in _empty_submodules(folder, hidden))
    if is_complete and unreadable:
        raise ConfigError("\n".join(f"{problem}; with -prune, fix or remove it" for problem in unreadable))
    for problem in unreadable:
        print_note(f"skipped: {problem}")
    for reason, skipped in (
        ("hidden", [path for path in hidden if path.is_dir() or path.suffix.lower() in endings]),
        (f"not {', '.join(endings)}", [path for path in found if path.suffix.lower() not in endings]),
    ):
        if names := [str(path.relative_to(folder)) for path in skipped]:
            print_note(f"{folder}: skipped ({reason}): {format_list(names, _NAMED_MAX)}")
    if paths := [path for path in found if path.suffix.lower() in endings]:
        return paths
    raise ConfigError(f"directory {folder} contains no manifests ({', '.join(endings)})")


def _empty_submodules(folder: Path, hidden: Iterable[Path]) -> Iterator[Path]:
    """Yield the submodules below a folder that have no files, as after a plain `git clone`."""
    folder = folder.resolve()
    lists = [parent / _SUBMODULES for parent in folder.parents] + [one for one in hidden if one.name == _SUBMODULES]
    for listing in filter(os.path.isfile, lists):
        for name in _SUBMODULE_PATH.findall(file_bytes(listing, MANIFEST_BYTES_MAX)):
            path = listing.parent.resolve() / os.fsdecode(name)
            if path.is_relative_to(folder) and os.path.isdir(path) and not any(path.glob("*")):
                yield path
