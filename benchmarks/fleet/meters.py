"""Measurement of the servers' CPU time and of the bytes on the agents' connections, from outside the processes."""

import os
import re
import subprocess
import time
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from tests.support.agents.processes import RPC_PORT

_SOCKET = re.compile(r" ino:(\d+)(.*)")
_COUNTER = re.compile(r"\b(bytes_received|bytes_acked):(\d+)")


class Reading(NamedTuple):
    """The counters at one moment: CPU seconds by process ID, and (received, sent) bytes by agents' socket."""

    at_s: float
    cpu_s: Mapping[int, float]
    sockets: Mapping[str, tuple[int, int]]


class Cost(NamedTuple):
    """The use of resources during `seconds`. `cpu_s` has one value per server, and the bytes are totals of agents."""

    seconds: float
    cpu_s: tuple[float, ...]
    received: float
    sent: float

    def above(self, rest: "Cost") -> "Cost":
        """Return this cost without what the same servers and agents use at rest in as many seconds."""
        share = self.seconds / rest.seconds
        cpu_s = tuple(max(0.0, own - idle * share) for own, idle in zip(self.cpu_s, rest.cpu_s, strict=True))
        received, sent = self.received - rest.received * share, self.sent - rest.sent * share
        return Cost(self.seconds, cpu_s, max(0.0, received), max(0.0, sent))


def read(servers: Collection[int], agents: Collection[int]) -> Reading:
    """Read the counters of the server processes and agent processes with these IDs."""
    owned = {target for pid in agents for target in _descriptors(pid)}
    command = ["ss", "--tcp", "--info", "--extended", "--numeric", "--oneline", "dport", "=", f":{RPC_PORT}"]
    listing = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    sockets = {}
    for inode, rest in _SOCKET.findall(listing):
        if f"socket:[{inode}]" in owned:
            counters = dict(_COUNTER.findall(rest))
            sockets[inode] = int(counters.get("bytes_received", 0)), int(counters.get("bytes_acked", 0))
    cpu_s = {pid: time.clock_gettime(~pid << 3 | 2) for pid in servers}  # clock_getcpuclockid(3)
    return Reading(time.monotonic(), cpu_s, sockets)


def between(before: Reading, after: Reading) -> Cost:
    """Return the cost between two readings. Processes and connections that ended in between are not counted."""
    received = sent = 0
    for inode, (now_received, now_sent) in after.sockets.items():
        then_received, then_sent = before.sockets.get(inode, (0, 0))
        received += now_received - then_received
        sent += now_sent - then_sent
    cpu_s = tuple(now - before.cpu_s.get(pid, 0.0) for pid, now in after.cpu_s.items())
    return Cost(after.at_s - before.at_s, cpu_s, received, sent)


def _descriptors(pid: int) -> list[str]:
    targets = []
    for entry in os.scandir(Path(f"/proc/{pid}/fd")):
        with suppress(OSError):  # closed meanwhile
            targets.append(os.readlink(entry.path))
    return targets
