"""The agent's data directory and persistent node ID."""

import os
import uuid
from collections.abc import Callable
from pathlib import Path

from agent.common.config.values import AgentConfig
from agent.system.files import replace_file
from mesh.errors import ConfigError

_REMEDY = "set -data-dir to a directory that this agent can write to"


def prepare_data_dir(config: AgentConfig) -> None:
    """Create the data directory (mode 0700) if it is missing. Raises ConfigError if it is not writable."""
    if not config.data_dir:
        return
    path = Path(config.data_dir)
    try:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(f"data_dir {path}: cannot create it: {error.strerror}; {_REMEDY}") from error
    if not os.access(path, os.R_OK | os.W_OK | os.X_OK):
        if os.statvfs(path).f_flag & os.ST_RDONLY:
            raise ConfigError(f"data_dir {path}: its file system is read-only; {_REMEDY}")
        owner, own = path.stat().st_uid, os.geteuid()
        text = f"cannot read and write it: it belongs to user {owner}, and this agent runs as user {own}"
        raise ConfigError(f"data_dir {path}: {text}; change its owner, or {_REMEDY}")


def node_id(config: AgentConfig, new_uuid: Callable[[], str]) -> str:
    """Return the node ID from the configuration or from `data_dir`/node-id, or generate and store a new one.

    Raises ConfigError if the file cannot be read or written, or does not contain a UUID.
    """
    if config.node_id:
        return str(uuid.UUID(config.node_id))
    if not config.data_dir:
        return new_uuid()
    path = Path(config.data_dir) / "node-id"
    try:
        if path.exists():
            return str(uuid.UUID(path.read_text("ascii").strip()))
        fresh = new_uuid()
        replace_file(path, f"{fresh}\n".encode())
    except OSError as error:
        raise ConfigError(f"data_dir: cannot read or write {path}: {error.strerror}") from error
    except ValueError as error:
        raise ConfigError(f"{path}: does not contain a UUID; remove the file to get a new node ID") from error
    return fresh
