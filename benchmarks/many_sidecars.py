"""One agent that carries 2,000 services, each with a sidecar and an upstream: how soon after its start all are served,
what one more registration costs, what it holds, and how long its loop keeps others waiting.

"Served" is when every sidecar listens, inside and out, and calls through a sample of the upstreams are answered. The
wait is that of a cheap request to the agent's API, sent every 10 ms from the start on.
"""

import argparse
import http.client
import json
import random
import statistics
import sys
import tempfile
import threading
import time
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from benchmarks.sidecar_pairs import verdict
from tests.support.agents.processes import AgentProcess, cpu_seconds, rss_mib

SERVICES = 2000
FIRST_SIDECAR_PORT, FIRST_UPSTREAM_PORT = 21000, 27000
SAMPLE = 20  # of the upstreams; each call costs two handshakes
MORE = 40  # registrations beside those that are there
START_S_MAX = 600.0
SERVED_S_MAX = 60.0
REGISTRATION_MS_MAX = 50.0
MIB_MAX = 400.0
LATE_MS_MAX = 100.0
PROBE_INTERVAL_S = 0.01
REST_S = 10.0  # each sidecar's check runs once
RESTING = 0.9  # who takes more than this part of what he took before no longer settles


def service(agent, number, count, application_port):
    """As an application registers itself: a sidecar, and one upstream, the next service."""
    upstream = {
        "destination_name": f"service-{(number + 1) % count}",
        "local_bind_address": agent.address,
        "local_bind_port": FIRST_UPSTREAM_PORT + number,
    }
    proxy = {"local_service_address": agent.address, "upstreams": [upstream]}
    return {
        "name": f"service-{number}",
        "port": application_port,
        "connect": {"sidecar_service": {"proxy": proxy}},
    }


class Application(BaseHTTPRequestHandler):
    """What all services have behind them."""

    def do_GET(self):
        """Says that it is there."""
        self.send_response(200)
        self.send_header("content-length", "0")
        self.end_headers()

    def log_message(self, *_):
        """Says nothing."""


@contextmanager
def application(address):
    """Its port."""
    server = ThreadingHTTPServer((address, 0), Application)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    try:
        yield server.server_port
    finally:
        server.shutdown()


class Probe(threading.Thread):
    """Asks the agent for its version again and again, on one connection."""

    def __init__(self, agent):
        super().__init__(daemon=True)
        self._agent = agent
        self._over = threading.Event()
        self.waits_ms = []

    def run(self):
        """Until `end`."""
        connection = http.client.HTTPConnection(self._agent.address, self._agent.http, timeout=60)
        while not self._over.wait(PROBE_INTERVAL_S):
            began = time.perf_counter()
            try:
                connection.request("GET", "/v1/agent/version")
                connection.getresponse().read()
            except OSError, http.client.HTTPException:
                connection.close()
                continue
            self.waits_ms.append((time.perf_counter() - began) * 1000)

    def end(self):
        """The waits in ms, but for the first: it was taken before the agent had begun to serve."""
        self._over.set()
        self.join()
        return self.waits_ms[1:]


def listening(address):
    """The ports on which anybody listens at the address."""
    wanted = "".join(f"{int(part):02X}" for part in reversed(address.split(".")))
    rows = (line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:])
    return {int(row[1][9:], 16) for row in rows if row[1][:8] == wanted and row[3] == "0A"}


def answers(agent, port):
    """Whether a call through the upstream there is answered by the application."""
    connection = http.client.HTTPConnection(agent.address, port, timeout=10)
    with suppress(OSError, http.client.HTTPException):
        connection.request("GET", "/")
        return connection.getresponse().status == 200
    return False


def wait_served(agent, count):
    """Until every sidecar serves."""
    wanted = {first + number for first in (FIRST_SIDECAR_PORT, FIRST_UPSTREAM_PORT) for number in range(count)}
    sample = random.Random(1).sample(range(count), min(SAMPLE, count))
    deadline = time.monotonic() + START_S_MAX
    while not wanted <= listening(agent.address) or not all(
        answers(agent, FIRST_UPSTREAM_PORT + number) for number in sample
    ):
        assert agent.alive, agent.log.read_text()
        assert time.monotonic() < deadline, f"{len(wanted - listening(agent.address))} ports are not served"
        time.sleep(0.25)


def cpu_of_all(agent):
    """Seconds of the agent and its workers."""
    return sum(cpu_seconds(pid) for pid in (agent.running.pid, *agent.worker_pids()))


def share_at_rest(agent):
    """Of a core, once what the start has left to do is done."""
    share = float("inf")
    while True:
        former, before = share, cpu_of_all(agent)
        time.sleep(REST_S)
        share = (cpu_of_all(agent) - before) / REST_S
        if share > former * RESTING:
            return share


def registration_ms(agent, count, port):
    """Processor time of one more, over what is taken at rest; and that, in % of a core."""
    idle = share_at_rest(agent)
    before, began = cpu_of_all(agent), time.monotonic()
    for number in range(count, count + MORE):
        agent.put("/v1/agent/service/register", service(agent, number, count, port))
        time.sleep(0.25)
    time.sleep(1.0)
    return (cpu_of_all(agent) - before - idle * (time.monotonic() - began)) / MORE * 1000, idle * 100


def measure(folder, count):
    """Seconds until served, processor seconds until then, ms a registration, idle %, MiB of each process, waits."""
    agent = AgentProcess("mesh", folder, "-server", "-bootstrap-expect=1", "-log-level=warn")
    with application(agent.address) as port:
        settings = {
            "ports": {"sidecar_min_port": FIRST_SIDECAR_PORT, "sidecar_max_port": FIRST_UPSTREAM_PORT - 1},
            "services": [service(agent, number, count, port) for number in range(count)],
        }
        path = folder / "services.json"
        path.write_text(json.dumps(settings))
        agent.flags = (*agent.flags, f"-config-file={path}")
        began = time.monotonic()
        agent.start()
        probe = Probe(agent)
        probe.start()
        try:
            wait_served(agent, count)
            served_s, cpu_s = time.monotonic() - began, cpu_of_all(agent)
            more_ms, idle = registration_ms(agent, count, port)
            waits = probe.end()
            memory = [rss_mib(pid) for pid in (agent.running.pid, *agent.worker_pids())]
        finally:
            agent.kill()
            agent.kill_workers()
    return served_s, cpu_s, more_ms, idle, memory, waits


def main(arguments=()):
    """Prints what was measured; 0 when the bars are met."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--services", type=int, default=SERVICES)
    count = parser.parse_args(arguments).services
    with tempfile.TemporaryDirectory(prefix="mesh-bench-") as name:
        served_s, cpu_s, more_ms, idle, memory, waits = measure(Path(name), count)
    late_ms = max(waits)
    print(f"one agent with {count:,} services, each with a sidecar and an upstream")
    print(f"all served after {served_s:.1f} s ({cpu_s:.1f} s of processor time); idle {idle:.0f} % of a core")
    print(f"one more registration: {more_ms:.0f} ms of processor time")
    print(f"memory: {' + '.join(f'{mib:.0f}' for mib in memory)} MiB (agent, workers)")
    print(f"a request to the API waits {statistics.median(waits):.1f} ms, {late_ms:.0f} at most")
    met = served_s <= SERVED_S_MAX and more_ms <= REGISTRATION_MS_MAX and sum(memory) <= MIB_MAX
    return verdict(
        f"served within {SERVED_S_MAX:g} s, a registration under {REGISTRATION_MS_MAX:g} ms, under {MIB_MAX:g} MiB, "
        f"nobody waits longer than {LATE_MS_MAX:g} ms",
        met=met and late_ms <= LATE_MS_MAX,
    )


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
