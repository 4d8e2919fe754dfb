"""What an open page costs the agent that serves it: 500 services, 5,000 instances, one change a second, 2,000 edges.

A share of one core, above what the agent needs without the page. The page asks again at once after each answer. Edges
come from an answer of that size, which the agent reads, cuts to the caller's rights and writes as JSON every 9 s.
Run: `python -m benchmarks.open_page [--seconds 20]`.
"""

import argparse
import itertools
import json
import tempfile
import threading
import time
import urllib.request
from pathlib import Path

import trio

from agent.common.http.messages import ApiRequest
from agent.common.http.params import Params
from agent.common.rpc.calls import EdgesGatherCall, EdgesGathered, decode_result, encode_result
from agent.interfaces.api.observability.traffic_metrics import TrafficMetricsApi
from agent.server.state.edge_board import METRICS_CACHE_S
from agent.system.runtime import Runtime
from mesh.model.change import Journal
from mesh.traffic_metrics.counts import Counts
from mesh.traffic_metrics.report import EdgeMetrics, TrafficMetrics
from tests.support.agents.processes import AgentProcess, cluster_of, cpu_seconds

SERVICES, INSTANCES, NODES, EDGES = 500, 10, 50, 2000
OPERATIONS = 60  # of one transaction
BAR_PERCENT = 1.0
PATHS = ("/v1/mesh/overview", "/v1/internal/ui/services")
ANSWERS = 20


def _register(agent: AgentProcess) -> None:
    for node in range(NODES):
        agent.put("/v1/catalog/register", {"Node": f"n{node}", "Address": f"10.0.0.{node}"})
    operations = []
    for number, instance in itertools.product(range(SERVICES), range(INSTANCES)):
        node, name = f"n{(number + instance) % NODES}", f"service-{number}"
        check = {"Node": node, "CheckID": name, "Name": "http", "Status": "passing", "ServiceID": name}
        operations += [
            {"Service": {"Verb": "set", "Node": node, "Service": {"ID": name, "Service": name, "Port": 80}}},
            {"Check": {"Verb": "set", "Check": check}},
        ]
    for first in range(0, len(operations), OPERATIONS):
        agent.put("/v1/txn", operations[first : first + OPERATIONS])


class _Background(threading.Thread):
    """Does something again and again until the end of a `with`."""

    def __init__(self, step) -> None:
        super().__init__(daemon=True)
        self._step, self._over, self.count = step, threading.Event(), 0

    def run(self) -> None:
        while not self._over.is_set():
            self._step(self.count)
            self.count += 1

    def __enter__(self) -> _Background:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._over.set()
        self.join()


def _changes(agent: AgentProcess):
    def change(count: int) -> None:
        status = "critical" if count % 2 else "passing"
        check = {"Node": "n0", "CheckID": "service-0", "Name": "http", "Status": status, "ServiceID": "service-0"}
        agent.put("/v1/txn", [{"Check": {"Verb": "set", "Check": check}}])
        time.sleep(1.0)

    return change


def _page(agent: AgentProcess, path: str):
    index = ["0"]

    def ask(_: int) -> None:
        request = urllib.request.Request(f"{agent.url}{path}?index={index[0]}&wait=10s")
        request.add_header("Accept-Encoding", "gzip")
        with urllib.request.urlopen(request) as response:
            response.read()
            index[0] = response.headers["X-Consul-Index"]

    return ask


def _share(agent: AgentProcess, seconds: float) -> float:
    used, began = cpu_seconds(agent.running.pid), time.monotonic()
    time.sleep(seconds)
    return 100 * (cpu_seconds(agent.running.pid) - used) / (time.monotonic() - began)


def _edges_share() -> float:
    counts = Counts(6000, 60, 20, 0, (0, 0, 100, 2000, 3000, 800, 90, 10))
    edges = tuple(EdgeMetrics(f"s{n % 500}", f"s{n * 7 % 499}", "http", 100.0, counts, 1e9) for n in range(EDGES))
    call = EdgesGatherCall(1.0)
    sent = encode_result(call, EdgesGathered((), ("n1",), (), signals=TrafficMetrics(edges)))

    async def gather(_: object) -> EdgesGathered:
        return decode_result(call, sent)

    async def journal() -> Journal:
        return Journal()

    async def ask() -> float:
        route = TrafficMetricsApi("dc1", gather, journal, Runtime()).routes()[0]
        used = time.process_time()
        for number in range(ANSWERS):
            # Another question each time, as equal ones share an answer.
            response = await route.handler(ApiRequest("GET", route.pattern, Params(f"window={60 + number}")))
        used = time.process_time() - used
        assert len(json.loads(response.body)["Edges"]) == EDGES
        return used / ANSWERS

    return 100 * trio.run(ask) / METRICS_CACHE_S


def main() -> int:
    """Prints a row for each read; 0 when the bar is met."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=20.0)
    seconds = parser.parse_known_args()[0].seconds
    print(f"An open page: {SERVICES * INSTANCES:,} instances, a change a second (bar: {BAR_PERCENT:g} % of a core)")
    worst = dict.fromkeys(PATHS, 0.0)
    with (
        tempfile.TemporaryDirectory(prefix="mesh-bench-") as folder,
        cluster_of(Path(folder), servers=1, clients=1) as cluster,
    ):
        _register(cluster.servers[0])
        with _Background(_changes(cluster.servers[0])):
            for kind, agent in (("server", cluster.servers[0]), ("client", cluster.clients[0])):
                time.sleep(3.0)
                alone = _share(agent, seconds)
                for path in PATHS:
                    with _Background(_page(agent, path)) as page:
                        time.sleep(2.0)
                        share, answers = _share(agent, seconds) - alone, page.count
                    worst[path] = max(worst[path], share)
                    print(f"  {path:28} {kind:7} {share:5.2f} % (alone {alone:.2f} %), {answers} answers", flush=True)
    edges = _edges_share()
    print(f"  {'/v1/mesh/traffic':28} {EDGES:,} edges {edges:5.2f} %")
    worst[PATHS[0]] += edges  # the page asks for both
    return 0 if max(worst.values()) <= BAR_PERCENT else 1


if __name__ == "__main__":
    raise SystemExit(main())
