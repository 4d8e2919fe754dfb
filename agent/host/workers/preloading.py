"""Worker processes that import their code while the agent still imports its own, as after a boot.

Such a process has no key, socket or group. It waits for the arguments of a launch (`agent.dataplane.process.startup`),
and exits when the agent closes the connection instead. One process imports the code, and forks a copy for each further
group, because a boot has no CPU time to spare.
"""

import os
import socket
import subprocess
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from typing import Final

import trio

from agent.system import program
from agent.system.progress import move_on_unless_starved
from agent.system.variables import without_credentials

UNUSED_S: Final = 15.0  # for the first configuration, also without a server

# They precede the agent's components, oldest first. A copy is no child of the agent, and has only its connection.
_waiting: list[tuple[trio.Process | None, socket.socket]] = []


async def preload(log: int | None, launches: int = 1) -> None:
    """Start the processes for this number of later calls of `launch`. Raises OSError."""
    with ExitStack() as stack:
        pairs = (socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET) for _ in range(launches))
        channels = [(stack.enter_context(own), stack.enter_context(theirs).fileno()) for own, theirs in pairs]
        descriptors = [descriptor for _, descriptor in channels]
        process = await _spawn(["--preload", ",".join(map(str, descriptors))], descriptors, log)
        _waiting.extend((None if number else process, own.dup()) for number, (own, _) in enumerate(channels))


async def launch(arguments: Sequence[str], lifelines: Sequence[int], log: int | None) -> trio.Process | None:
    """Run workers in a preloaded process, or else in a new one. Return it if it is a child. Raises OSError."""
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
        if process is not None:
            process.kill()
            await process.wait()


async def _spawn(arguments: Sequence[str], descriptors: Sequence[int], log: int | None) -> trio.Process:
    return await trio.lowlevel.open_process(
        program.command("agent.dataplane.worker", *arguments),
        stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True,
        pass_fds=descriptors, env=without_credentials(os.environ),
    )  # fmt: skip
