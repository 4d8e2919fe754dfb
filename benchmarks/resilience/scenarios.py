"""The events, their targets, and the ports of each combination of event and size."""

from dataclasses import dataclass, replace
from typing import Literal

PROXIES = ("mesh", "envoy", "haproxy", "nginx")
TCP_COST = 4  # in HTTP scenarios, because each call opens new connections
THREADS, KEYS, SESSIONS, PAUSE_S = 12, 300, 20, 4
CONTROL_PORT = 7999  # of an application that is called directly, and is never sick


@dataclass(frozen=True)
class Event:
    """A fault of the first instance of a service. Without a `percent_max`, the target is relative to the peers."""

    fault: str
    title: str
    percent_max: float | None
    protocol: Literal["http", "tcp", "grpc"] = "http"
    at_gateway: bool = False
    usual: str = "healthy"  # the state of the applications without the fault

    @property
    def name(self) -> str:
        return self.fault + ("-gateway" if self.at_gateway else "" if self.protocol == "http" else f"-{self.protocol}")


_PLAIN = (
    Event("503", "Returns 503", 1),
    Event("hang", "Hangs", 1),
    Event("reset", "Resets connections", 1),
    Event("crash", "Crashes", 2),
    Event("crash", "Crashes, TCP", 2, "tcp"),
    Event("firewall", "Port blocked", 2),
    Event("firewall", "Port blocked, TCP", 2, "tcp"),
    Event("power", "Power loss", 2),
    Event("power", "Power loss, TCP", 2, "tcp"),
    Event("slow", "Is 200 ms slower: its share of the calls", 10),
    Event("none", "None sick: uneven load", 10, usual="none"),
)
_HTTP = [one for one in _PLAIN if one.protocol == "http"]
EVENTS = (
    *_PLAIN,
    *(replace(one, title=f"gRPC: {one.title}", protocol="grpc") for one in _HTTP),
    *(replace(one, title=f"Gateway: {one.title}", at_gateway=True) for one in _HTTP),
    Event("frozen", "Freezes, and the caller has 12 threads", None),
    Event("empty", "Returns empty results quickly", None, usual="slow"),
    Event("exhausted", "Rejects gRPC calls in trailers", None, "grpc", usual="slow"),
    Event("silent", "Returns 503, and the other agents are stopped", 1),
    Event("poison", "Crashes on one GET: instances lost", 2),
    Event("cold", "Cold cache: keys never loaded", None),
    Event("pause", "Pauses for 4 s: calls of moved sessions", 0),
)


@dataclass(frozen=True)
class Scenario:
    """An event, with a service of its own. All proxies call the same applications."""

    event: Event
    size: int
    number: int

    @property
    def name(self) -> str:
        return f"api-{self.event.name}-{self.size}"

    @property
    def application_port(self) -> int:
        return 8000 + self.number

    @property
    def envoy_inbound_port(self) -> int:
        return 15000 + self.number

    def port(self, proxy: str) -> int:
        """Return the port at which the caller reaches the service through a proxy."""
        return 9000 + 500 * PROXIES.index(proxy) + self.number


def _cost(scenario: Scenario) -> int:
    return TCP_COST if scenario.event.protocol == "tcp" else 1


def rounds(scenarios: list[Scenario], concurrent: int) -> list[list[Scenario]]:
    """Group the scenarios that run concurrently, up to the CPU cost of `concurrent` HTTP scenarios.

    A power loss or a stopped agent affects every service of its host, so those scenarios come last and by themselves.
    """
    grouped: dict[str, list[list[Scenario]]] = {"": [], "poison": [], "silent": [], "power": []}
    for one in sorted(scenarios, key=_cost, reverse=True):
        groups = grouped.get(one.event.fault, grouped[""])
        if with_room := [group for group in groups if sum(map(_cost, [*group, one])) <= concurrent]:
            min(with_room, key=len).append(one)
        else:
            groups.append([one])
    return [group for groups in grouped.values() for group in groups]
