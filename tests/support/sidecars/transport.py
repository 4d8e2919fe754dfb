"""The transport between two sidecars of one worker. `TRANSPORT=sockets` runs the tests with mTLS over TCP instead."""

import os

from msgspec.structs import replace

IN_PROCESS = {"memory": True, "sockets": False}[os.environ.get("TRANSPORT", "memory")]


def with_transport(config, in_process):
    """Return a worker's configuration in which all sidecars have this setting."""
    if all(one.in_process_calls == in_process for one in config.sidecars):
        return config
    return replace(config, sidecars=tuple(replace(one, in_process_calls=in_process) for one in config.sidecars))
