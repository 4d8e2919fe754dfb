"""Calls at a steady rate, however long each takes.

A probe is a side or OLD with the name of a service, or CADDY with `get` or `post`.
"""

import shlex
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import msgspec

from mesh.agent_levels import PREVIOUS
from tests.packages.twin.comparison import Call
from tests.packages.twin.deployment import REPAIR_S
from tests.packages.twin.restarts.services import CADDY_PORT, CALLERS, OLD_CLIENT, PROGRAMS, Services
from tests.packages.twin.stack import CLIENT, MESH
from tests.support.agents.processes import wait_until

CADDY, OLD = "Caddy", PREVIOUS.name
Probe = tuple[str, str]
_GOOD_CALLS = 5


def program(host: str, url: str) -> str:
    """Return the command of programs.py, with a sidecar if the URL needs one."""
    return f"mesh service run {CALLERS[host]} " * (f"//{MESH}-" in url) + f"python3 {PROGRAMS}/programs.py"


def parse(line: str) -> tuple[str, Call]:
    return msgspec.json.decode(line, type=tuple[str, Call])


def wait_until_served(calls: Mapping[Probe, list[Call]]) -> None:
    """Wait until the last few calls of each probe are new, and have succeeded."""
    now_s = time.time()

    def failing():
        last = {probe: results[-_GOOD_CALLS:] for probe, results in calls.items()}
        return {
            probe: results[-1:]
            for probe, results in last.items()
            if sum(call.started_s > now_s and not call.error for call in results) < _GOOD_CALLS
        }

    wait_until(lambda: not failing(), timeout_s=REPAIR_S, interval_s=0.2, why=lambda: str(failing()))


@contextmanager
def calling(services: Services, probes: Sequence[Probe]) -> Iterator[dict[Probe, list[Call]]]:
    """Yield the growing lists of results once all probes work. Afterwards they have all calls that began since then."""
    calls, programs = {probe: [] for probe in probes}, {}
    for (via, name), results in calls.items():
        host, side = (OLD_CLIENT, MESH) if via == OLD else (CLIENT, via)
        url = f"http://127.0.0.1:{CADDY_PORT}/{name}" if via == CADDY else services.url(side, name)
        programs.setdefault((host, program(host, url)), {})[url] = results

    def collect(process, by_url):
        with process:
            for url, call in map(parse, process.stdout):
                by_url[url].append(call)
        assert process.returncode == 0, process.args

    readers = []
    with ThreadPoolExecutor(len(programs)) as pool, ExitStack() as inputs:
        for (host, command), by_url in programs.items():
            arguments = [*services.hosts[host].enter, *shlex.split(command), "calls", *by_url]
            process = subprocess.Popen(arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            inputs.enter_context(process.stdin)
            readers.append(pool.submit(collect, process, by_url))
        wait_until_served(calls)
        began_s = time.time()
        yield calls
    for reader in readers:
        reader.result()
    for results in calls.values():
        results[:] = [call for call in results if call.started_s >= began_s]
