"""Retry budgets and the limit on concurrent requests, beside Envoy and HAProxy. All load has a fixed rate.

    chain      Four hops with three retries each, above a leaf that always returns 503.
    flaky      One hop with three retries. Each attempt takes 200 ms, and some fail.
    gunicorn   Eight threads that take 200 ms. Clients wait for 2 s, and the limit is 40 requests.

"Mesh without" has no limit on concurrent requests. Envoy has the same retry policy and Istio's default budget,
which is unlimited. Its chain has no state, so it gets only a few requests: the full load would saturate the machine.
"""

import argparse
import itertools
import json
import random
import socket
import subprocess
import sys
import tempfile
from collections import defaultdict
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

import trio

from benchmarks import envoy
from benchmarks.page import print_heading, print_row
from benchmarks.peers import InstalledAgent, end, require
from benchmarks.service import start_service
from tests.support.agents.processes import wait_until

MESH, WITHOUT, ENVOY, HAPROXY = PROXIES = ("Mesh", "Mesh without", "Envoy", "HAProxy")
RETRIES, HOPS, WORK_S = 3, 4, 0.2
SETTLE_S, MEASURED_S, ENVOY_REQUESTS = 30, 10, 30
THREADS, LIMIT, TIMEOUT_S, OVERLOAD_S, CALM_S = 8, 40, 2.0, 20, 15
LAG_S_MAX = 1.0
CAPACITY = THREADS / WORK_S
WSGI = f"""import time
def application(environ, start_response):
    time.sleep({WORK_S})
    start_response("200 OK", [("Content-Length", "0")])
    return []
"""
_ports = itertools.count(10_000)


class DevAgent(InstalledAgent):
    """An agent with `-dev`."""

    role = ("-dev", "-log-level=warn")


class Run:
    """The applications, the clients and one kind of proxy, for one figure."""

    def __init__(self, proxy: str, agent: DevAgent, nursery: trio.Nursery, stack: ExitStack) -> None:
        self.proxy, self.agent, self.address = proxy, agent, agent.address
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self._nursery, self._stack = nursery, stack
        self.lag_s = 0.0  # the longest delay of a call's start
        self._idle = defaultdict(list)

    def own(self, process: subprocess.Popen, port: int) -> None:
        """Wait until a process listens, and end it with the run."""

        def listens() -> bool:
            with socket.socket() as probe:
                return not probe.connect_ex((self.address, port))

        self._stack.callback(end, process)
        wait_until(listens, timeout_s=60)

    async def serve(self, respond) -> int:
        """Start an application whose status comes from `respond`, and return its port."""

        async def handle(stream):
            with suppress(trio.BrokenResourceError):
                while await stream.receive_some():
                    await stream.send_all(b"HTTP/1.1 %d X\r\ncontent-length: 0\r\n\r\n" % (await respond() or 503))

        port = next(_ports)
        await self._nursery.start(partial(trio.serve_tcp, handle, port, host=self.address))
        return port

    def hop(self, instances: list[int], *, limit: int = 0) -> int:
        """Put the proxy in front of these ports, with retries or else a limit, and return the callers' port."""
        port = next(_ports)
        {ENVOY: self._envoy, HAPROXY: self._haproxy}.get(self.proxy, self._mesh)(port, instances, limit)
        return port

    def _mesh(self, port: int, instances: list[int], limit: int) -> None:
        agent, name = self.agent, f"api-{port}"
        proxy = {"config": {"max_inbound_requests": limit if self.proxy == MESH else 0}}
        for instance in instances:
            agent.register(name, instance, sidecar_port=next(_ports), proxy=proxy, version=str(instance))
        agent.register(f"web-{port}", next(_ports), sidecar_port=next(_ports), upstreams={name: port}, proxy=proxy)
        if not limit:
            routes = [{"Destination": {"NumRetries": RETRIES, "RetryOn": ["5xx"]}}]
            agent.put("/v1/config", {"Kind": "service-router", "Name": name, "Routes": routes})
        healthy = f"/v1/health/connect/{name}?passing"
        wait_until(lambda: len(json.loads(agent.get(healthy))) == len(instances), timeout_s=60)
        agent.wait_for_proxies()

    def _envoy(self, port: int, instances: list[int], limit: int) -> None:
        cluster = envoy.cluster("api", 0)
        endpoints = [{"endpoint": {"address": envoy.socket_address(self.address, instance)}} for instance in instances]
        cluster["load_assignment"]["endpoints"] = [{"lb_endpoints": endpoints}]
        cluster["circuit_breakers"]["thresholds"][0] |= {"max_retries": 2**32 - 1, "max_requests": limit or 2**32 - 1}
        others = "extensions.retry.host.previous_hosts.v3.PreviousHostsPredicate"
        policy = {
            "retry_on": "5xx",
            "num_retries": 0 if limit else RETRIES,
            "retry_host_predicate": [envoy.typed("envoy.retry_host_predicates.previous_hosts", others)],
            "host_selection_retry_max_attempts": 5,
        }
        routes = [{"match": {"prefix": "/"}, "route": {"cluster": "api", "timeout": "0s", "retry_policy": policy}}]
        listener = envoy.listener("api", port, envoy.http("api", routes), address=self.address)
        self.own(envoy.start(envoy.configuration([listener], [cluster]), self.folder), port)

    def _haproxy(self, port: int, instances: list[int], limit: int) -> None:
        lines = [
            "global", "nbthread 1", "maxconn 4000", "listen api", "mode http", f"bind {self.address}:{port}",
            "timeout connect 5s", "timeout client 50s", "timeout server 50s", "timeout queue 100ms",
            f"server api {self.address}:{instances[0]} maxconn {limit}", "",
        ]  # fmt: skip
        (self.folder / "haproxy.cfg").write_text("\n".join(lines))
        self.own(start_service(["haproxy", "-f", str(self.folder / "haproxy.cfg")]), port)

    async def call(self, port: int, timeout_s: float = 120.0) -> int:
        """Return a request's status, or 0 without a response."""
        idle, head = self._idle[port], b""
        stream = idle.pop() if idle else await trio.open_tcp_stream(self.address, port)
        with trio.move_on_after(timeout_s), suppress(trio.BrokenResourceError):
            await stream.send_all(b"GET / HTTP/1.1\r\nhost: api\r\n\r\n")
            head = (await stream.receive_some()).lower()
        if b"content-length: 0" in head and b"connection: close" not in head:
            idle.append(stream)
        else:
            await stream.aclose()
        return int(head[9:12] or 0)

    async def offer(self, port: int, *phases: tuple[float, float], timeout_s: float = 120.0) -> list[tuple[float, int]]:
        """Call at each rate for its seconds. Return each call's start and status."""
        results, began_at, offset_s = [], trio.current_time(), 0.0

        async def call(at_s: float) -> None:
            self.lag_s = max(self.lag_s, trio.current_time() - began_at - at_s)
            results.append((at_s, await self.call(port, timeout_s)))

        async with trio.open_nursery() as nursery:
            for rate, seconds in phases:
                for _ in range(round(rate * seconds)):
                    offset_s += 1 / rate
                    await trio.sleep_until(began_at + offset_s)
                    nursery.start_soon(call, offset_s)
        return results


async def chain(run: Run, rate: int) -> str:
    """Return the requests that reach the leaf for each call."""
    arrivals = []

    async def leaf() -> int:
        arrivals.append(trio.current_time())
        return 503

    port = run.hop([await run.serve(leaf)])
    for _ in range(HOPS - 1):
        port = run.hop([await run.serve(partial(run.call, port))])
    if run.proxy != ENVOY:
        await run.offer(port, (rate, SETTLE_S))
    arrivals.clear()
    calls = await run.offer(port, (rate, ENVOY_REQUESTS / rate if run.proxy == ENVOY else MEASURED_S))
    return f"{len(arrivals) / len(calls):.1f}"


async def flaky(run: Run, rate: int, *shares: float) -> str:
    """Return the failed calls to instances that each fail a share of their requests."""
    rng = random.Random(1)

    async def respond(share: float) -> int:
        await trio.sleep(WORK_S)
        return 503 if rng.random() < share else 200

    port = run.hop([await run.serve(partial(respond, share)) for share in shares])
    calls = await run.offer(port, (rate, 2 * MEASURED_S))
    return f"{sum(status != 200 for _, status in calls):,} of {len(calls):,}"


async def gunicorn(run: Run) -> str:
    """Return the successes as a share of the capacity, and the time of the last failure at half the capacity."""
    (run.folder / "sleeper.py").write_text(WSGI)
    own_port = next(_ports)
    options = [f"--bind={run.address}:{own_port}", f"--threads={THREADS}", "--graceful-timeout=1", "--log-level=error"]
    run.own(start_service([sys.executable, "-m", "gunicorn", *options, "sleeper"], cwd=run.folder), own_port)
    port = run.hop([own_port], limit=LIMIT)
    await run.call(port)
    calls = await run.offer(port, (3 * CAPACITY, OVERLOAD_S), (CAPACITY / 2, CALM_S), timeout_s=TIMEOUT_S)
    served = sum(status == 200 for at_s, status in calls if OVERLOAD_S - MEASURED_S <= at_s < OVERLOAD_S)
    recovery_s = max([0.0, *(at_s - OVERLOAD_S for at_s, status in calls if status != 200)])
    recovery = f"over {CALM_S}" if recovery_s > CALM_S - 1 else f"{recovery_s:.1f}"
    return f"{100 * served / (CAPACITY * MEASURED_S):.0f} %; {recovery} s"


ROWS = (
    ("Four hops above a failing leaf, 10 calls/s: its load factor", chain, 10),
    ("The same at 100 calls/s", chain, 100),
    ("5 % of attempts fail, 500 calls/s: failed calls", flaky, 500, 0.05),
    ("One of two instances fails, 100 calls/s", flaky, 100, 1.0, 0.0),
    ("Half of the attempts fail, 100 calls/s", flaky, 100, 0.5),
    ("The same at 5 calls/s", flaky, 5, 0.5),
    ("gunicorn at three times its capacity: successes as a share of that; recovery", gunicorn),
)


async def _measure(proxy: str, agent: DevAgent, scenario, values) -> str:
    with ExitStack() as stack:
        async with trio.open_nursery() as nursery:
            run = Run(proxy, agent, nursery, stack)
            figure = await scenario(run, *values)
            nursery.cancel_scope.cancel()
    return f"{figure} (the machine stalled)" if run.lag_s > LAG_S_MAX else figure


def main(arguments=()):
    """Print the table."""
    names = ["chain", "flaky", "gunicorn"]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--scenarios", nargs="+", choices=names, default=names)
    parser.add_argument("--proxies", nargs="+", choices=PROXIES, default=PROXIES)
    parser.add_argument("--workers", type=int, default=2)
    options = parser.parse_args(list(arguments))
    require("haproxy")
    with tempfile.TemporaryDirectory() as folder:
        agent = DevAgent("dev", Path(folder), f"-proxy-workers={options.workers}")
        with agent.serving():
            print_heading("Scenario", *options.proxies)
            for title, scenario, *values in ROWS:
                if scenario.__name__ in options.scenarios:
                    proxies = [proxy for proxy in options.proxies if proxy in (MESH, ENVOY) or scenario is gunicorn]
                    figures = {proxy: trio.run(_measure, proxy, agent, scenario, values) for proxy in proxies}
                    print_row(title, *(figures.get(proxy, "-") for proxy in options.proxies))
