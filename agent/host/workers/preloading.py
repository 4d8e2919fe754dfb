"""Worker processes that import their code while the agent still imports its own, as after a boot.

Such a process has no key, socket or group. It waits for the arguments of a launch (`agent.dataplane.process.startup`),
and exits when the agent closes the connection instead.
"""

import os
import socket
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import trio

from agent.system import program
from agent.system.progress import move_on_unless_starved
from agent.system.variables import without_credentials

UNUSED_S: Final = 15.0  # for the first configuration, also without a server

_waiting: list[tuple[trio.Process, socket.socket]] = []  # they precede the agent's components, oldest first


async def preload(log: int | None) -> None:
    """Start a process for a later `launch`. Raises OSError."""
    own, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with own, theirs:
        _waiting.append((await _spawn(["--preload", str(theirs.fileno())], [theirs.fileno()], log), own.dup()))


async def launch(arguments: Sequence[str], lifelines: Sequence[int], log: int | None) -> trio.Process:
    """Run workers in a preloaded process, or else in a new one. Raises OSError."""
    for process, channel in _waiting:
        with suppress(OSError), channel:  # it has exited
            socket.send_fds(channel, [os.fsencode("\0".join(arguments))], lifelines)
            _waiting.remove((process, channel))
            return process
    options = (word for lifeline in lifelines for word in ("--lifeline", str(lifeline)))
    return await _spawn([*arguments, *options], lifelines, log)


async def dismiss_unused() -> None:
    """End the preloaded processes that no launch takes within `UNUSED_S`."""
    if _waiting:
        with move_on_unless_starved(UNUSED_S):
            await trio.sleep_forever()
    while _waiting:
        process, channel = _waiting.pop()
        channel.close()
        process.kill()
        await process.wait()


async def _spawn(arguments: Sequence[str], descriptors: Sequence[int], log: int | None) -> trio.Process:
    return await trio.lowlevel.open_process(
        program.command("agent.dataplane.worker", *arguments),
        stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True,
        pass_fds=descriptors, env=without_credentials(os.environ),
    )  # fmt: skip
