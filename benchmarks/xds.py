"""The xDS server, with real Envoys.

1. The time from the start of a catalog write until Envoy counts the new endpoint, and the clusters that were updated.
2. The CPU time of an idle agent with 100 external sidecars, before and after their Envoys connect.
"""

import argparse
import json
import statistics
import tempfile
import time
from contextlib import ExitStack, closing
from pathlib import Path

from benchmarks.envoy import find_envoy
from benchmarks.sidecar_pairs import verdict
from mesh.envoy.bootstrap import AgentAddress, BootstrapArguments, bootstrap
from tests.support.agents.processes import READY_S, AgentProcess, cpu_seconds, rss_mib, wait_until
from tests.support.envoy.envoy_peer import Peer, running
from tests.support.host.loopback import free_ports

UPSTREAMS = 20
SIZES = (10, 1000)  # endpoints of the cluster that changes
CHANGES = 20
EXTERNAL = {"config": {"owner": "external"}}


def start_envoy(stack, agent, service):
    """Run Envoy for a service's sidecar until the stack closes, and return its admin port."""
    (port,) = free_ports(1)
    folder = agent.log.parent / service
    folder.mkdir()
    address = AgentAddress(agent.address, 8502)
    arguments = BootstrapArguments(f"{service}-sidecar-proxy", service, address, ("127.0.0.1", port))
    stack.enter_context(running(folder, bootstrap(arguments, {}), [port], binary=find_envoy()))
    return port


def wait_synced(agent, count):
    def synced():
        time.sleep(0.2)
        return agent.get("/v1/agent/proxy/config").count(b'"synced"') == count

    wait_until(synced)


def add_endpoint(agent, service, number):
    proxy = {"DestinationServiceName": service}
    instance = {"ID": f"{service}-{number}", "Kind": "connect-proxy", "Service": "p", "Port": 1 + number}
    agent.put("/v1/catalog/register", {"Node": "far", "Address": "127.0.0.9", "Service": instance | {"Proxy": proxy}})


def by_service(admin, statistic):
    found = admin.ask(f"/stats?format=json&filter=^cluster[.]up[0-9]+[.].*[.]{statistic}$")["stats"]
    return {one["name"].split(".")[1]: one["value"] for one in found if "name" in one}


def wait_for_members(admin, service, count):
    deadline = time.monotonic() + READY_S
    while by_service(admin, "membership_total")[service] < count:
        assert time.monotonic() < deadline, f"Envoy did not receive {count} endpoints of {service}"
        time.sleep(0.002)


def other_updates(admin):
    return admin.ask("/stats?format=json&filter=(cds|lds|rds|sds)[.].*update_attempt$")["stats"]


def endpoint_changes(agent):
    """Print the delay of endpoint changes. Return True if 90 % meet the bar, at each size."""
    upstreams = {f"up{number}": 9000 + number for number in range(UPSTREAMS)}
    agent.register("web", 8080, sidecar_port=21200, upstreams=upstreams, proxy=EXTERNAL)
    results = []
    with ExitStack() as stack:
        admin = stack.enter_context(closing(Peer(0, start_envoy(stack, agent, "web"))))
        wait_synced(agent, 1)
        for number, size in enumerate(SIZES):
            service, delays_ms = f"up{number}", []
            for index in range(size):
                add_endpoint(agent, service, index)
            wait_for_members(admin, service, size)
            others = other_updates(admin)
            before, cpu_before = by_service(admin, "update_success"), cpu_seconds(agent.running.pid)
            for index in range(size, size + CHANGES):
                time.sleep(0.3)
                began = time.perf_counter()
                add_endpoint(agent, service, index)
                wait_for_members(admin, service, index + 1)
                delays_ms.append((time.perf_counter() - began) * 1000)
            cpu_ms = (cpu_seconds(agent.running.pid) - cpu_before) / CHANGES * 1000
            updated = [name for name, count in by_service(admin, "update_success").items() if count != before[name]]
            print(
                f"{size} endpoints: median {statistics.median(delays_ms):.0f} ms, slowest {max(delays_ms):.0f} ms, "
                f"{cpu_ms:.0f} ms of the agent's CPU time; {len(updated)} of {UPSTREAMS} clusters updated"
            )
            is_alone = updated == [service] and other_updates(admin) == others
            results.append(statistics.quantiles(delays_ms, n=10)[-1] < 100 and is_alone)
    agent.put("/v1/agent/service/deregister/web", None)
    agent.put("/v1/catalog/deregister", {"Node": "far"})
    return all(results)


def idle_percent(agent, seconds):
    time.sleep(12)  # every health check has run once
    before = cpu_seconds(agent.running.pid)
    time.sleep(seconds)
    return (cpu_seconds(agent.running.pid) - before) / seconds * 100


def idle_streams(agent, count, seconds):
    """Print the cost of idle streams. Return True if the bar is met."""
    for number in range(count):
        upstreams = {f"idle{(number + 1) % count}": 10_000 + number}
        agent.register(f"idle{number}", 8080, sidecar_port=21000 + number, upstreams=upstreams, proxy=EXTERNAL)
    without, memory = idle_percent(agent, seconds), rss_mib(agent.running.pid)
    with ExitStack() as stack:
        for number in range(count):
            start_envoy(stack, agent, f"idle{number}")
        wait_synced(agent, count)
        wait_until(lambda: agent.get("/v1/health/state/critical").strip() == b"[]")  # else endpoints still change
        connected = idle_percent(agent, seconds)
        envoys = json.loads(agent.get("/v1/agent/proxy/config"))["Envoys"]
        assert [one["XdsState"] for one in envoys] == ["synced"] * count
        print(
            f"an idle agent uses {without:.2f} % of a core without Envoys, and {connected:.2f} % with {count}; "
            f"they add {rss_mib(agent.running.pid) - memory:.0f} MiB"
        )
    return connected - without < 2


def main(options=()):
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--envoys", type=int, default=100)
    parser.add_argument("--seconds", type=float, default=30)
    arguments = parser.parse_args(options)
    with tempfile.TemporaryDirectory() as folder:
        agent = AgentProcess("s1", Path(folder), "-server", "-bootstrap-expect=1", "-grpc-port=8502")
        agent.start()
        try:
            agent.wait_ready()
            verdict("an endpoint change within 100 ms, for one cluster only", met=endpoint_changes(agent))
            met = idle_streams(agent, arguments.envoys, arguments.seconds)
            verdict("idle streams cost less than 2 % of a core", met=met)
        finally:
            agent.kill()
            agent.kill_workers()
