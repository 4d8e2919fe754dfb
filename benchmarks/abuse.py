"""What abuse of a proxy does to its other clients, ours beside Envoy: floods, slow clients, huge and tiny messages.

Quiet traffic, 200 requests/s over 16 connections, runs through two sidecars with mTLS between (see sidecar_pairs.py),
first alone, then beside each attack of attacks.py, from its first connection on. Attackers run at the lowest priority,
as they share a core with the quiet clients and the application. The bar: no quiet request fails, and the median p99
beside an attack is at most twice the one without. What a worker has freed it gives back within ten seconds, so it shows
in the next "before".

With `--gateway`, a gateway takes the place of Mesh's first sidecar. The attacks on TLS then go to its HTTPS listener.
"""

import os
import statistics
import subprocess
import sys
import time
from dataclasses import dataclass

from msgspec.structs import replace

from benchmarks import envoy
from benchmarks.attacks import ATTACKS
from benchmarks.sidecar_pairs import ADDRESS, parse, rss_mib, serving, two_hops, verdict
from mesh.proxy.sidecar_config import FilterChain, GatewayListener, TerminatedTls
from tests.support.host.loopback import free_ports
from tests.support.peers.external_servers import ExternalCa
from tests.support.peers.socket_peers import Load

REQUESTS_PER_S = 200
CONNECTIONS = 16
CONNECTIONS_MAX = 1000  # of ours, at each listener; Envoy has no such limit by default
SETTLE_S = 1.0
GROWTH_S = 3.0  # until an attack is at its height
COUNTED = {
    "envoy_listener_downstream_cx_overflow": "refused",
    "envoy_listener_ssl_connection_error": "no TLS",
    "envoy_http_downstream_cx_protocol_error": "malformed",
    "envoy_http_downstream_rq_rx_reset": "reset",
    "envoy_cluster_upstream_rq_pending_overflow": "overflow",
    "mesh_worker_handler_faults": "faults",
}


@dataclass(frozen=True)
class Run:
    """The quiet clients' view, alone and beside an attack."""

    quiet_p99_ms: float
    p50_ms: float
    p99_ms: float
    failed: int
    rss_before_mib: float
    rss_highest_mib: float
    rss_after_mib: float

    @property
    def ratio(self) -> float:
        """How much the attack costs them."""
        return self.p99_ms / self.quiet_p99_ms


class Hostile:
    """A second pair of sidecars in each proxy, whose application is the attacker's."""

    def __init__(self, *, gateway: bool) -> None:
        self.gateway_tls_port = free_ports(1)[0] if gateway else 0
        self.ours = free_ports(3)
        self.theirs = free_ports(3)

    def our_config(self, authority, directory, *, outbound, inbound, application):
        """Both pairs, with limits."""
        far, near, app = self.ours[1], self.ours[0], self.ours[2]
        quiet = two_hops(authority, directory, outbound=outbound, inbound=inbound, application=application)
        hostile = two_hops(authority, directory, outbound=near, inbound=far, application=app)
        renamed = tuple(replace(sidecar, proxy_id=f"{sidecar.proxy_id}-hostile") for sidecar in hostile.sidecars)
        web, api = quiet.sidecars
        near_listener = replace(web.outbound[0], connections_max=CONNECTIONS_MAX)
        far_listener = replace(api.inbound, connections_max=CONNECTIONS_MAX)
        limited = (replace(web, outbound=(near_listener,)), replace(api, inbound=far_listener))
        if self.gateway_tls_port:
            limited = (as_gateway(limited[0], self.gateway_tls_port), limited[1])
            renamed = (as_gateway(renamed[0]), renamed[1])
        return replace(quiet, sidecars=(*limited, *renamed))

    def envoy_config(self, authority, directory, *, outbound, inbound, application):
        """The same for Envoy."""
        listeners, clusters = [], []
        log = directory / "envoy-access.log"
        pairs = {"quiet": (outbound, inbound, application), "hostile": self.theirs}
        for name, (near, far, app) in pairs.items():
            near_tls = envoy.tls_context(directory, "web", peer_id=authority.spiffe_id("api"))
            far_tls = envoy.tls_context(directory, "api", peer_id=authority.spiffe_id("web"))
            to_far = envoy.http(f"{name}-out", envoy.many_rules(f"{name}-remote"), access_log=log)
            to_app = envoy.http(
                f"{name}-in", envoy.many_rules(f"{name}-local"), access_log=log, allowed_id=authority.spiffe_id("web")
            )
            listeners.append(envoy.listener(f"{name}-out", near, to_far))
            listeners.append(envoy.listener(f"{name}-in", far, to_app, tls=far_tls))
            clusters.append(envoy.cluster(f"{name}-remote", far, tls=near_tls, outlier=True))
            clusters.append(envoy.cluster(f"{name}-local", app))
        return envoy.configuration(listeners, clusters)


def as_gateway(sidecar, tls_port=0):
    """Return a gateway that serves a sidecar's outbound routes on the same port, and with TLS on `tls_port`."""
    (near,) = sidecar.outbound
    chains = {near.bind_port: FilterChain("http", "http", routes=near.routes, targets=(near.target,))}
    if tls_port:
        tls = TerminatedTls((ExternalCa().issue("api"),))
        chains[tls_port] = replace(chains[near.bind_port], name="https", tls=tls)
    listeners = tuple(
        GatewayListener(ADDRESS, port, port, (chain,), connections_max=near.connections_max)
        for port, chain in chains.items()
    )
    return replace(sidecar, outbound=(), gateway=listeners)


def percentiles_ms(latencies_s):
    """p50 and p99."""
    cuts = statistics.quantiles(latencies_s, n=100)
    return cuts[49] * 1000, cuts[98] * 1000


def attacked(name, pid, ports, seconds):
    """One attack on one proxy; `ports`: outbound, inbound, hostile outbound, hostile application."""
    command = ["nice", "-n", "19", "taskset", "-c", "1", sys.executable, "-m", "benchmarks.attacks"]
    with Load(ADDRESS, ports[0], requests_per_s=REQUESTS_PER_S, connections=CONNECTIONS) as load:
        time.sleep(SETTLE_S)
        settled = len(load.latencies_s)
        time.sleep(seconds)
        before = rss_mib(pid)
        began = len(load.latencies_s)
        arguments = [name, str(GROWTH_S + seconds), *map(str, ports)]
        attack = subprocess.Popen([*command, *arguments], cwd=envoy.REPOSITORY, stdout=subprocess.DEVNULL)
        time.sleep(GROWTH_S + seconds)
        highest = rss_mib(pid)
    attack.wait(60)
    time.sleep(SETTLE_S)
    for failure in load.failures[:3]:
        print("   failed:", *failure)
    _, quiet_p99_ms = percentiles_ms(load.latencies_s[settled:began])
    p50_ms, p99_ms = percentiles_ms(load.latencies_s[began:])
    return Run(quiet_p99_ms, p50_ms, p99_ms, len(load.failures), before, highest, rss_mib(pid))


def counted(before, after):
    """What the worker has to say about it, in a few words."""
    words = []
    for name, word in COUNTED.items():
        grown = sum(after[key] - before.get(key, 0) for key in after if key.split("{")[0] == name)
        if grown:
            words.append(f"{grown:.0f} {word}")
    return ", ".join(words)


def show(name, label, runs, words=""):
    """One line of the table."""
    middle = {field: statistics.median(getattr(run, field) for run in runs) for field in Run.__dataclass_fields__}
    ratio = statistics.median(run.ratio for run in runs)
    print(
        f"{name:30}{label:6}{middle['quiet_p99_ms']:>9.2f}{middle['p50_ms']:>8.2f}{middle['p99_ms']:>8.2f}{ratio:>7.1f}"
        f"{sum(run.failed for run in runs):>7}{middle['rss_before_mib']:>8.0f}"
        f"{middle['rss_highest_mib']:>7.0f}{middle['rss_after_mib']:>7.0f}  {words}",
        flush=True,
    )
    return ratio


def main(arguments=()):
    """Runs the comparison; 0 when the bar is met."""
    flags = {"--gateway": "attack a gateway's ports instead of a sidecar's"}
    options = parse(__doc__, arguments, rounds=3, seconds=4, tools=("nginx", "taskset", "nice"), flags=flags)
    hostile = Hostile(gateway=options.gateway)
    met = True
    print(f"{REQUESTS_PER_S} quiet requests/s; {options.rounds} rounds, medians; load average {os.getloadavg()[0]:.1f}")
    print(f"{'':36}{'p99 ms':>9}{'beside the attack':>23}{'':7}{'RSS MiB':>19}")
    columns = (
        f"{'alone':>9}{'p50':>8}{'p99':>8}{'ratio':>7}{'failed':>7}{'before':>8}{'during':>7}{'after':>7}  counted"
    )
    print(f"{'attack':36}{columns}")
    with serving(hostile.our_config, hostile.envoy_config) as proxies:
        inbound = hostile.gateway_tls_port or proxies.config.sidecars[1].inbound.bind_port
        our_ports = (proxies.port, inbound, hostile.ours[0], hostile.ours[2])
        their_ports = (proxies.envoy_port, proxies.envoy_inbound, hostile.theirs[0], hostile.theirs[2])
        for name in ATTACKS:
            before = proxies.worker.counters()
            pairs = [
                (
                    attacked(name, proxies.worker.pid, our_ports, options.seconds),
                    attacked(name, proxies.envoy.pid, their_ports, options.seconds),
                )
                for _ in range(options.rounds)
            ]
            ours = [pair[0] for pair in pairs]
            ratio = show(name, "Mesh", ours, counted(before, proxies.worker.counters()))
            show("", "Envoy", [pair[1] for pair in pairs])
            met = met and ratio <= 2.0 and not any(run.failed for run in ours)
    print(f"load average {os.getloadavg()[0]:.1f}")
    return verdict("no quiet request fails, p99 at most twice as long", met=met)


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
