"""The version of a folder, and the execution of its owner's steps. All functions block."""

import logging
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import msgspec

from agent.system.files import replace_file, sync_folder
from mesh.errors import ConfigError

_LOG = logging.getLogger("mesh.migrations")

FILE: Final = "format"  # 0.9.0 and earlier wrote none, which counts as format 0


class Step(msgspec.Struct, frozen=True):  # positional: the owners list their steps in tables
    """A change that a folder needs to reach `format`. The steps of one release share their format.

    `run` must be repeatable, because a crash can interrupt it or lose the new format. It makes its changes durable
    before it returns, and may raise OSError.
    """

    format: int
    run: Callable[[], None]


def migrate_folder(folder: Path, steps: Sequence[Step]) -> None:
    """Run the steps that an existing folder lacks, and then store the format of the last step.

    Raises ConfigError if a later release has migrated the folder, or if a step fails.
    """
    stored, current = _stored_format(folder), steps[-1].format
    if stored > current:
        text = f"a later release of Mesh has migrated it to format {stored}, and this one reads up to format {current}"
        raise ConfigError(f"cannot open {folder}: {text}; install that release again")
    if stored == current:
        return
    try:
        for step in steps:
            if step.format > stored:
                step.run()
    except OSError as error:
        raise ConfigError(f"cannot migrate the files in {folder}: {error}; fix that, and start again") from error
    try:
        replace_file(folder / FILE, b"%d\n" % current)
        sync_folder(folder)
    except OSError as error:  # a full disk does not prevent a start
        _LOG.warning("cannot write %s, so the next start repeats the migrations: %s", folder / FILE, error)


def _stored_format(folder: Path) -> int:
    path = folder / FILE
    try:
        content = path.read_bytes().strip()
    except FileNotFoundError:
        return 0
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror}") from error
    if not content.isdigit():
        raise ConfigError(f"{path} does not contain a number; delete it to repeat the migrations")
    return int(content)
