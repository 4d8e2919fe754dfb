"""Detects the host's init system. Every command imports this module, so it imports little."""

from pathlib import Path

INSTALLED_DATA_DIR = "/var/lib/mesh"  # of the agent that `mesh init` or `mesh join` sets up
INSTALLED_CONFIG_DIR = "/etc/mesh.d"


def has_systemd() -> bool:
    """Return whether systemd manages this host, as sd_booted(3) does."""
    return Path("/run/systemd/system").is_dir()
