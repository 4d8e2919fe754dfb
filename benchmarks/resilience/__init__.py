"""The cost of one faulty instance to its callers, with no configuration, in Mesh, Istio's Envoy, HAProxy and nginx.

Each instance has a host of its own in a `mesh init` cluster. Each proxy gets 100 calls a second for each service, in an
open loop, and all call the same applications concurrently. `proxies.py` has the peers' settings and health checks.

    503, hang, reset   The application reads each request, and then responds with 503, waits, or resets the connection.
    crash              The application closes its port and its connections.
    firewall           The host drops the packets that other hosts send to the instance's ports.
    power              The host's link is cut and its processes stop.
    slow               The application takes 200 ms. The figure is its share of the requests.
    none               All instances fail 1 % of the requests. The figure is the largest deviation from an even load.
    EVENT-tcp          Each call is a new connection that is not HTTP.
    EVENT-grpc         Each call is a unary gRPC call, and 503 is UNAVAILABLE in the trailers.
    EVENT-gateway      Mesh's caller is a gateway. The peers are the same.
    frozen             As hang, but the caller has a pool of 12 threads and no timeout.
    empty              All instances take 200 ms, until one responds immediately with 200 and a wrong body.
    exhausted-grpc     Likewise, but with RESOURCE_EXHAUSTED in the trailers.
    silent             As 503, while the agents of the other instances are stopped.
    poison             One GET crashes each instance that it reaches. The figure is their number.
    cold               The first request for each of 300 keys takes 200 ms. The figure is the share never requested.
    pause              The application hangs for 4 s. The figure is the share of calls that left their cookie session.

The other figures are the percentage of the calls that fail or take over 1 s. "behind" means that Mesh meets the target,
but a peer is better.
"stalled" means that direct calls to a healthy application were bad too, or that a process
was starved of CPU time: repeat that row with a lower `--concurrent`.

Run as root, with Go and libnginx-mod-stream: `make bench ARGS="resilience --events 503 hang --proxies mesh"`.
An hour without a fault is `--events none --seconds 3600`.
"""

import argparse
import itertools
import json
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import msgspec

from benchmarks.peers import end
from benchmarks.resilience.deployment import Deployment
from benchmarks.resilience.results import (
    RECOVERY_S_MAX,
    WINDOW_S,
    Result,
    Second,
    bad_percent,
    details,
    evaluate,
    share,
    table,
)
from benchmarks.resilience.scenarios import CONTROL_PORT, EVENTS, KEYS, PROXIES, SESSIONS, THREADS, Scenario, rounds
from tests.support.agents.processes import wait_until

RATE = 100
WARM_UP_S, READY_S = 5, 120.0
STARVED_MAX = 0.4  # of the time that a process waits for a CPU
SLOW_CALL_S = 1  # a fault lasts this much longer than it is measured, so that its last calls can be slow
CALLERS = {"frozen": {"Threads": THREADS}, "cold": {"Keys": KEYS}, "pause": {"Sessions": SESSIONS}}

Streams = list[tuple[Scenario, str]]


@contextmanager
def _calling(deployment: Deployment, streams: Streams, seconds: int, posts: float) -> Iterator[list[list[Second]]]:
    """Start the calls. Afterwards, wait for their end, and fill the list with each stream's and the control's."""
    targets = [
        {"Address": f"127.0.0.1:{one.port(proxy)}", "Protocol": one.event.protocol, **CALLERS.get(one.event.fault, {})}
        for one, proxy in streams
    ]
    targets.append({"Address": f"{deployment.instances[-1].address}:{CONTROL_PORT}", "Protocol": "http"})
    plan = {"Seconds": seconds, "Rate": RATE, "Instances": len(deployment.instances), "Posts": posts}
    generator = deployment.start_traffic(deployment.caller, "call", json.dumps(plan | {"Streams": targets}))
    try:
        generator.stdout.readline()
        counts: list[list[Second]] = []
        yield counts
        counts += msgspec.json.decode(generator.stdout.read(), type=list[list[Second]])
    finally:
        end(generator)


def _wait_until_served(deployment: Deployment, streams: Streams) -> None:
    """Wait until each proxy has reached each instance."""
    missing = {(one, proxy, instance) for one, proxy in streams for instance in range(one.size)}

    def is_served() -> bool:
        left = list({(one, proxy) for one, proxy, _ in missing})
        with _calling(deployment, left, 1, 0) as counts:
            pass
        for (one, proxy), seconds in zip(left, counts[:-1], strict=True):
            missing.difference_update((one, proxy, at) for at in range(one.size) if share(seconds, at))
        return not missing

    wait_until(is_served, timeout_s=READY_S, why=lambda: f"not reached: {missing}")


def _measure(deployment: Deployment, scenarios: list[Scenario], options) -> dict[Scenario, dict[str, Result]]:
    """Run the scenarios concurrently, and print the details of each."""
    streams = list(itertools.product(scenarios, options.proxies))
    deployment.prioritize()
    _wait_until_served(deployment, streams)
    deployment.prioritize()
    blocked_ports = deployment.ports([one for one in scenarios if one.event.fault == "firewall"])
    during = slice(WARM_UP_S, WARM_UP_S + options.seconds)
    healed_s = during.stop + SLOW_CALL_S
    with (
        deployment.stopped_agents(scenarios),
        _calling(deployment, streams, healed_s + options.recovery, options.posts) as counts,
    ):
        began, waited = time.monotonic(), deployment.waited_s()
        time.sleep(WARM_UP_S)
        with deployment.faults(scenarios, blocked_ports):
            time.sleep(began + healed_s - time.monotonic())
    control = counts.pop()[during.start :]
    starved = max(total - waited[pid] for pid, total in deployment.waited_s().items()) / (time.monotonic() - began)
    has_stalled = bad_percent(control) > 0 or starved > STARVED_MAX
    print(f"control: {details(control)}; a process waited for a CPU {starved:.0%} of the time", file=sys.stderr)
    results = {one: {} for one in scenarios}
    for (one, proxy), seconds in zip(streams, counts, strict=True):
        result = evaluate(one, seconds[during], seconds[healed_s:])
        if proxy == "mesh" and result.ejections is not None:  # one worker's ejection does not show from outside
            result = msgspec.structs.replace(result, ejections=deployment.mesh_ejections(one))
        results[one][proxy] = msgspec.structs.replace(result, has_stalled=has_stalled)
        recovery = "" if result.recovery_s is None else f"recovery {result.recovery_s} s; "
        print(f"{one.name} {proxy}: {result.percent:.2f} %; {recovery}{details(seconds[during])}", file=sys.stderr)
    return results


def _measure_crashes(deployment: Deployment, scenarios: list[Scenario], options) -> dict[Scenario, dict[str, Result]]:
    """Send the fatal request through one proxy after another, because they share the applications."""
    results = {one: {} for one in scenarios}
    for one, proxy in itertools.product(scenarios, options.proxies):
        _wait_until_served(deployment, [(one, proxy)])
        results[one][proxy] = Result(percent=deployment.poison(one, proxy))
    return results


def main(arguments=()):
    """Print the table, and return 0 if Mesh meets every target."""
    names = [event.name for event in EVENTS]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--events", nargs="+", choices=names, default=names)
    parser.add_argument("--sizes", nargs="+", type=int, choices=range(2, 10), default=[2, 5])
    parser.add_argument("--proxies", nargs="+", choices=PROXIES, default=PROXIES)
    parser.add_argument("--seconds", type=int, default=60, help="the duration of each event")
    parser.add_argument("--recovery", type=int, default=RECOVERY_S_MAX + WINDOW_S, help="seconds after it; 0 skips it")
    parser.add_argument("--posts", type=float, default=0.5, help="the fraction of requests that are POST, not GET")
    parser.add_argument("--concurrent", type=int, default=6, help="scenarios at a time; one with TCP counts as four")
    options = parser.parse_args(list(arguments))
    pairs = itertools.product([event for event in EVENTS if event.name in options.events], sorted({*options.sizes}))
    scenarios = [Scenario(event, size, number) for number, (event, size) in enumerate(pairs)]
    results = {}
    with ExitStack() as stack:
        deployment = Deployment(stack, scenarios, options.proxies)
        for group in rounds(scenarios, options.concurrent):
            measure = _measure_crashes if group[0].event.fault == "poison" else _measure
            results |= measure(deployment, group, options)
    lines = table(results)
    print(*lines, sep="\n")
    return int(any("**no**" in line for line in lines))
