"""The interface of a kind of workload, such as containers."""

from collections.abc import Mapping
from pathlib import Path
from typing import Final, Protocol

import trio

from agent.system.netns.requests import RequestHandler

RUN_DIR: Final = Path("/run/mesh-workloads")  # it outlives the process, but not the boot
CONTROL_SOCKET: Final = RUN_DIR / "control.sock"  # also in runtime.c and boot_gate.py
RANGE_FILE: Final = Path("/var/lib/mesh-workloads/virtual-network")  # for the rules at boot
BROKER_SOCKET: Final = RUN_DIR / "netns.sock"


class Source(Protocol):
    """The workloads of one kind."""

    @property
    def commands(self) -> Mapping[str, RequestHandler]:
        """The handlers of its requests on the control socket."""

    async def run(self, *, task_status: trio.TaskStatus[None]) -> None:
        """Pass the existing workloads to `AgentLink.keep`, report the start, and then follow them."""

    async def repair(self) -> None:
        """Restore rules and hosts files. This is called every second, and after each change of the agent's list."""
