"""Gauges for the process and the members, named as Consul's dashboards and alerts expect."""

import gc
import resource
from collections.abc import Callable, Iterable

import trio

from agent.cluster.gossip.servers import SERVER_ROLE
from agent.common.telemetry import Metrics
from agent.system.version import CONSUL_API_VERSION
from mesh.gossip.members import Member

_PAGE_BYTES = resource.getpagesize()


def add_process_gauges(metrics: Metrics) -> None:
    """Register gauges for memory, tasks and garbage collections. Trio tasks are reported as goroutines."""
    metrics.gauge("consul.runtime.alloc_bytes", _resident_bytes)
    metrics.gauge("consul.runtime.sys_bytes", _resident_bytes)
    metrics.gauge("consul.runtime.num_goroutines", lambda: trio.lowlevel.current_statistics().tasks_living)
    metrics.gauge("consul.runtime.total_gc_runs", lambda: sum(one["collections"] for one in gc.get_stats()))
    metrics.gauge("consul.version", lambda: 1, version=CONSUL_API_VERSION, pre_release="")


def add_member_gauges(metrics: Metrics, members: Callable[[], Iterable[Member]], datacenter: str) -> None:
    """Register gauges for the number of live servers and clients."""

    def count(*, servers: bool) -> float:
        return sum(
            member.status == "alive" and (member.tags.get("role") == SERVER_ROLE) is servers for member in members()
        )

    metrics.gauge("consul.members.servers", lambda: count(servers=True), datacenter=datacenter)
    metrics.gauge("consul.members.clients", lambda: count(servers=False), datacenter=datacenter)


def _resident_bytes() -> float:
    try:
        with open("/proc/self/statm", "rb") as file:
            return int(file.read().split()[1]) * _PAGE_BYTES
    except OSError:  # no file descriptor is free, which the other metrics must still report
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
