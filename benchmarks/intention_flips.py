"""From the moment an intention is written at one agent until every sidecar of a five-agent cluster enforces it.

Three servers and two clients, an instance of `api` with a sidecar on each. A prober per sidecar asks without pause, as
`web`, over one kept-alive mTLS connection. A flip counts from just before its PUT is sent until the last of the five
gives the new answer. Run: `python -m benchmarks.intention_flips [--flips 50] [--resources]`; the latter applies an
AuthorizationPolicy each time, where the former writes an intention. The row `wait` is the time that a command adds to
its write until all sidecars have confirmed, without the probers.
"""

import argparse
import json
import socket
import statistics
import sys
import tempfile
import threading
import time
from pathlib import Path

from agent.dataplane.tls.contexts import client_context
from tests.support.agents.meshed_cluster import API_SIDECAR_PORT, meshed
from tests.support.agents.processes import AgentProcess
from tests.support.peers.socket_peers import TIMEOUT_S, Peer, get

BAR_MS = 200.0
PROBE_INTERVAL_S = 0.004
PAUSE_S = 0.15  # between flips, so that each is one change of its own


class Prober(threading.Thread):
    """Asks one sidecar, and notes when its answer changes."""

    def __init__(self, agent: AgentProcess, context) -> None:
        super().__init__(daemon=True)
        self.agent = agent
        sock = socket.create_connection((agent.address, API_SIDECAR_PORT), TIMEOUT_S)
        self._peer = Peer(context.wrap_socket(sock))
        self._ended = threading.Event()
        self.status = 0
        self.changed_at = 0.0

    def run(self) -> None:
        while not self._ended.is_set():
            status, _ = get("", 0, peer=self._peer)
            if status != self.status:
                self.status, self.changed_at = status, time.monotonic()
            time.sleep(PROBE_INTERVAL_S)

    def end(self) -> None:
        self._ended.set()
        self.join()
        self._peer.close()


def apply_policy(agent: AgentProcess, action: str) -> None:
    """Has `web` denied, or nobody who calls."""
    denied = f"mesh/ns/default/sa/{'web' if action == 'deny' else 'nobody'}"
    spec = {"action": "DENY", "rules": [{"from": [{"source": {"principals": [denied]}}]}]}
    policy = {"apiVersion": "security.istio.io/v1", "kind": "AuthorizationPolicy", "metadata": {"name": "api"}}
    agent.put("/v1/resources", {**policy, "spec": spec})


def flip(agent: AgentProcess, probers: list[Prober], action: str, *, resources: bool) -> tuple[float, float]:
    """Milliseconds until the PUT was answered, and until the last sidecar enforced it."""
    wanted = {"deny": 403, "allow": 200}[action]
    started = time.monotonic()
    if resources:
        apply_policy(agent, action)
    else:
        agent.intend("web", "api", action)
    written = time.monotonic()
    while any(prober.status != wanted for prober in probers):
        if time.monotonic() - started > TIMEOUT_S:
            slow = [prober.agent.name for prober in probers if prober.status != wanted]
            raise TimeoutError(f"{action} is not enforced at {slow} after {TIMEOUT_S} s")
        time.sleep(0.002)
    return (written - started) * 1000, (max(prober.changed_at for prober in probers) - started) * 1000


def main(arguments=()):
    """Prints the distribution; 0 when its 99th percentile is within the bar."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--flips", type=int, default=50)
    parser.add_argument("--resources", action="store_true")
    options = parser.parse_args(list(arguments))
    flips = options.flips
    with (
        tempfile.TemporaryDirectory(prefix="mesh-bench-") as name,
        meshed(Path(name), api_on_all=True) as mesh,
    ):
        leaf = json.loads(mesh.web.get("/v1/agent/connect/ca/leaf/web"))
        roots = json.loads(mesh.web.get("/v1/agent/connect/ca/roots"))["Roots"]
        context = client_context(leaf["CertPEM"], leaf["PrivateKeyPEM"], tuple(root["RootCert"] for root in roots))
        probers = [Prober(agent, context) for agent in mesh.api_on]
        for prober in probers:
            prober.start()
        results = []
        for number in range(flips):
            writer = mesh.cluster.agents[number % 5]
            results.append(flip(writer, probers, ("deny", "allow")[number % 2], resources=options.resources))
            time.sleep(PAUSE_S)
        for prober in probers:
            prober.end()
        waits = []
        for number in range(flips):
            writer = mesh.cluster.agents[number % 5]
            writer.intend("web", "api", ("deny", "allow")[number % 2])
            started = time.monotonic()
            writer.wait_for_proxies()
            waits.append((time.monotonic() - started) * 1000)
            time.sleep(PAUSE_S)
    written, enforced = (sorted(column) for column in zip(*results, strict=True))
    what = "policies" if options.resources else "intentions"
    print(f"{what} flipped, {flips} of them, written at each of five agents in turn, enforced at five sidecars")
    print(f"{'':10}{'p50 ms':>10}{'p90 ms':>10}{'p99 ms':>10}{'worst ms':>10}")
    for label, values in (("written", written), ("enforced", enforced), ("wait", sorted(waits))):
        p90, p99 = (values[min(len(values) - 1, int(len(values) * share))] for share in (0.90, 0.99))
        print(f"{label:10}{statistics.median(values):>10.1f}{p90:>10.1f}{p99:>10.1f}{values[-1]:>10.1f}")
    met = enforced[min(len(enforced) - 1, int(len(enforced) * 0.99))] <= BAR_MS
    print(f"bar (p99 <= {BAR_MS:.0f} ms): {'met' if met else 'NOT met'}")
    return 0 if met else 1


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
