"""A random application on three hosts, whose requests feed real agents' histories and the ranking of suspects."""

import heapq
import math
import random
from bisect import bisect_left
from collections import defaultdict
from dataclasses import dataclass, field

import msgspec

from mesh.model.change import Journal
from mesh.model.check import SERF_HEALTH_NAME
from mesh.model.summary import CatalogSummary, FailingCheck, ServiceSummary, StatusCounts
from mesh.traffic_metrics.catalog import catalog_of
from mesh.traffic_metrics.counts import BOUNDS_MS, NOTHING, Counts, Stalled, trimmed
from mesh.traffic_metrics.history import report_with_trends
from mesh.traffic_metrics.instances import UNREACHABLE, InstanceMetrics
from mesh.traffic_metrics.memory import Counted, Memory, Shown
from mesh.traffic_metrics.report import MetricsRequest, MetricsSum, TrafficMetrics
from mesh.traffic_metrics.routes import RouteCounts
from mesh.traffic_metrics.suspects import rank

POLL_S = 10
HOSTS = 3
FOREVER_S = 1000.0
VERSIONS = ("v1", "v1", "v2")  # of each service's instances
PATHS = ("/list", "/list", "/item", "/search")
REFUSED = "refused"  # instead of True, a failure with a 4xx response


@dataclass
class Service:
    """`fault(instance, path)` returns a request's delay and whether it fails. `threads` has the ends of their work."""

    name: str
    host: int
    work_s: float
    is_parallel: bool = False
    calls: list = field(default_factory=list)
    timeout_s: float = math.inf
    held_until: float = 0.0
    fault: object = None
    threads: list = field(default_factory=list)
    is_down: bool = False  # the kernel rejects its callers' connections, so no sidecar counts them


def histogram(durations_s):
    buckets = [0] * (len(BOUNDS_MS) + 1)
    for seconds in durations_s:
        buckets[bisect_left(BOUNDS_MS, 1000 * seconds)] += 1
    return trimmed(buckets)


def counts_of(calls):
    durations_s, failures = zip(*calls, strict=True)
    outcomes = len(calls), failures.count(True), failures.count(REFUSED)
    return Counts(*outcomes, latencies=histogram(durations_s), total_ms=1000 * sum(durations_s))


class Application:
    """Services up to eight deep, with shared upstreams, repeated and parallel calls, and a database."""

    def __init__(self, seed, size=12, *, is_replicated=True):
        rng = self.rng = random.Random(seed)
        self.services = [
            Service(f"s{number}", rng.randrange(HOSTS), rng.uniform(0.002, 0.02), rng.random() < 0.4)
            for number in range(size)
        ]
        for number, service in enumerate(self.services[1:], 1):
            rng.choice(self.services[max(0, number - 3) : number]).calls.append(service)
            if number > size / 2 and rng.random() < 0.4:
                rng.choice(self.services[:number]).calls.append(service)
        self.database = Service("db", 0, 0.001)
        rng.choice(self.services[2:]).calls.append(self.database)
        self.gateway = Service("gateway", 0, 0.0)
        self.rate, self.noise_s, self.now = 1.5, [0.0] * HOSTS, 0
        self.entries = self.services[:1]
        self.is_replicated = is_replicated
        self.network = None  # takes the hosts of a call, and returns its delay and whether it fails
        self.lost_nodes = set()
        self.silent = ()  # the instances that do not listen. Their services have no health check.
        self.denied = set()  # the names of callers and services
        self.epoch_s = 1_800_000_000 + rng.randrange(60)
        self._memories = [Memory() for _ in range(HOSTS)]
        self._totals = [defaultdict(Counts) for _ in range(HOSTS)]
        self._finished = defaultdict(lambda: defaultdict(list))  # by poll, host and table
        self._waits = []
        self._poll()

    def run(self, seconds):
        for _ in range(seconds // POLL_S):
            at = self.now
            while (at := at + self.rng.expovariate(self.rate)) < self.now + POLL_S:
                for entry in self.entries:
                    self._call(self.gateway, entry, at)
            self.now += POLL_S
            self._poll()

    def long_call(self, caller, callee, seconds):
        """Start a long poll or a stream."""
        self._record(caller.host, "edges", (caller.name, callee.name, "http"), self.now, seconds, 0)
        self._record(callee.host, "routes", (callee.name, "/watch"), self.now, seconds, 0)

    def metrics(self, request=None):
        reports = MetricsSum()
        for host, memory in enumerate(self._memories):
            reports.add(report_with_trends(memory, request or MetricsRequest()), f"n{host}")
        reports.add(TrafficMetrics(silent=self.silent))
        return msgspec.msgpack.decode(msgspec.msgpack.encode(reports.total()), type=TrafficMetrics)

    def ranking(self):
        metrics = self.metrics()
        catalog = catalog_of(self.summary(), Journal(), metrics)
        return rank(metrics.edges, metrics.accounts, metrics.mix_ms, metrics.instances, catalog)

    def summary(self):
        def of(service):
            nodes = tuple(f"n{host}" for host in (range(HOSTS) if self.is_replicated else [service.host]))
            is_critical = service.is_down and all(instance.service != service.name for instance in self.silent)
            health = StatusCounts(critical=len(nodes)) if is_critical else StatusCounts(passing=len(nodes))
            lost = next((FailingCheck(SERF_HEALTH_NAME, node, "") for node in nodes if node in self.lost_nodes), None)
            return ServiceSummary(service.name, nodes=nodes, instances=health, failing=lost)

        return CatalogSummary(services=tuple(map(of, (self.gateway, *self.services, self.database))))

    def _call(self, caller, callee, at):
        instance, path = self.rng.randrange(len(VERSIONS)), self.rng.choice(PATHS)
        instance = instance if self.is_replicated else callee.host
        if callee.is_down:
            return 0.001, True
        if (caller.name, callee.name) in self.denied:
            self._totals[caller.host][caller.name, callee.name, "http"] += Counts(requests=1, refused=1, denied=1)
            return 0.001, True
        delay_s, is_lost = self.network(caller.host, callee.host) if self.network else (0.0, False)
        seconds, failed = (0.0, True) if is_lost else self._serve(callee, instance, path, at + delay_s)
        seconds += delay_s
        if seconds > caller.timeout_s:
            seconds, failed = caller.timeout_s, True
        edge = caller.name, callee.name, "tcp" if callee is self.database else "http"
        if callee is self.database or seconds > 5:
            self._waits.append((caller.host, edge, at, at + seconds))
        if callee is not self.database:
            self._record(caller.host, "edges", edge, at, seconds, failed)
            cause = UNREACHABLE if is_lost else "status-500"
            self._record(caller.host, "instances", (callee.name, instance, cause), at, seconds, failed)
            self._record(callee.host, "routes", (callee.name, path), at, seconds, failed)
        return seconds, failed

    def _serve(self, service, instance, path, at):
        delay_s, failed = service.fault(instance, path) if service.fault else (0.0, False)
        end = max(at, service.held_until, heapq.heappop(service.threads) if (is_pool := bool(service.threads)) else 0)
        end += delay_s + (service.work_s + self.noise_s[service.host]) * self.rng.lognormvariate(0, 0.7)
        began, failed = end, failed or self.rng.random() < 0.001
        for callee in service.calls:
            if not failed:
                start = began if service.is_parallel else end
                seconds, failed = self._call(service, callee, start)
                end, failed = max(end, start + seconds), bool(failed)
        if is_pool:
            heapq.heappush(service.threads, end)
        return end - at, failed

    def _record(self, host, table, key, at, seconds, failed):
        self._finished[(at + seconds) // POLL_S + 1, host, table][key].append((seconds, failed))

    def _poll(self):
        now = self.now
        for host, totals in enumerate(self._totals):
            edges, routes, instances = (
                {key: counts_of(calls) for key, calls in self._finished.pop((now // POLL_S, host, table), {}).items()}
                for table in ("edges", "routes", "instances")
            )
            ages = defaultdict(list)
            for _, edge, began, end in (wait for wait in self._waits if wait[0] == host and wait[2] < now):
                if edge[2] == "tcp":
                    waited_ms = 1000 * (min(now, end) - max(now - POLL_S, began))
                    sent, received = int(began >= now - POLL_S), int(end <= now)
                    totals[edge] += Counts(bytes_sent=sent, bytes_received=received, total_ms=waited_ms)
                elif began + 5 < now < end:
                    ages[edge].append(now - began)
            for edge in sorted({*edges, *ages}):
                totals[edge] += edges.get(edge, NOTHING)
            rows = [
                Counted(number, *edge, counts, stalled=Stalled(ages=histogram(ages[edge])))
                for number, (edge, counts) in enumerate(totals.items())
            ]
            by_route = [
                (name, (RouteCounts(key=("GET", path), counts=counts, total_ms=counts.total_ms),))
                for (name, path), counts in routes.items()
            ]
            by_instance = [_instance(*key, counts) for key, counts in instances.items()]
            shown = Shown(0.0, tuple(rows), instances=tuple(by_instance), routes=tuple(by_route))
            self._memories[host].take({1: shown}, now, self.epoch_s + now)
        self._waits = [wait for wait in self._waits if wait[3] > now]


def _instance(name, number, cause, counts):
    return InstanceMetrics(
        service=name,
        id=f"n{number}/{name}",
        address=f"10.0.0.{number}:21000",
        version=VERSIONS[number],
        succeeded=counts.requests - counts.failed,
        failures={cause: counts.failed} if counts.failed else {},
        total_ms=counts.total_ms,
        refused=counts.refused,
    )


FAULTS = (
    "slow", "slow below a pool", "failing", "overloaded", "paused", "slow version", "failing version", "slow instance",
    "failing instance", "slow route", "failing route", "silent database", "slow database",
)  # fmt: skip


def inject(app, fault, *, with_timeouts=False):
    """Start one of the `FAULTS` in a random service, and return that service."""
    rng, words = app.rng, fault.split()
    culprit = app.database if "database" in words else rng.choice(app.services[1:])
    delay_s = FOREVER_S if words[0] in ("paused", "silent") else rng.uniform(1, 4)
    share = rng.uniform(0.3, 1) if fault == "failing" else 1

    def effect(instance, path):
        is_hit = {"version": instance == 2, "instance": instance == 0, "route": path == "/search"}.get(words[-1], True)
        return (0.0, is_hit and rng.random() < share) if "failing" in words else (delay_s * is_hit, False)

    culprit.fault = effect
    if fault == "overloaded":
        culprit.fault, culprit.threads, app.rate = lambda *_: (0.3, False), [0.0], 3 * app.rate
    if "pool" in words:
        next(service for service in app.services if any(call is culprit for call in service.calls)).threads = [0.0, 0.0]
    for service in (app.gateway, *app.services) if with_timeouts else ():
        service.timeout_s = rng.choice((1.0, 2.0, 15.0, math.inf))
    return culprit


def disturb(app, kinds):
    """Run ten seconds with harmless events."""
    rng = app.rng
    if "load" in kinds and rng.random() < 0.15:
        app.rate = rng.choice((0.05, 0.3, 1, 4))
    if "deployments" in kinds and app.now % 50 == 0:
        rng.choice([*app.services, app.database]).held_until = app.now + rng.uniform(2, 18)
    if "noise" in kinds and rng.random() < 0.15:
        level_s = rng.choice((0, 0, 0.01, 0.05, 0.15))
        app.noise_s = [level_s * rng.uniform(0.4, 1) for _ in range(HOSTS)]
    for _ in range(rng.randrange(4) if "polls" in kinds and app.now % 400 > 200 else 0):
        app.long_call(app.gateway, app.services[0], rng.uniform(0.1, 30))
    for _ in range(rng.randrange(3) if "streams" in kinds else 0):
        app.long_call(app.services[0], app.services[1], rng.expovariate(1 / 100))
    app.run(POLL_S)
