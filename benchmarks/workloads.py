"""The cost of containers and units to the agent, its workers and the broker.

Network namespaces stand for containers, and this program makes the calls of root's process, so no container engine is
measured. Needs root. Run: `python -m benchmarks.workloads [--rounds 8] [--seconds 4] [--parts rate memory churn]`.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path

from agent.system.netns.network import Network
from benchmarks.load import Result, alternate, ratio, requests
from benchmarks.peers import APPLICATION_PORT, BODY, READY_S, InstalledAgent, Peer, end, is_compiled, nginx_command
from benchmarks.service import start_service
from mesh.workloads.container_rules import container_rules
from mesh.workloads.labels import Labels
from tests.support.agents.brokers import BrokerProcess
from tests.support.agents.processes import rss_mib, wait_until
from tests.support.agents.workloads import Root
from tests.support.host.namespaces import Host, hosts
from tests.support.peers.socket_peers import Application, get

RATIO_MIN = 0.9
MIB_MAX = 2.0
CONTAINERS, REPLICAS, CALLEES = 100, 2, 3
STARTS, WARM_STARTS = 1000, 200
SETTLE_S = 25.0  # a removed sidecar drains for 8 s, and a worker then returns its sockets
# This agent is a server. By default its Raft log, about 9 KiB for each start, grows for more than 2,000 starts.
SHORT_LOG = ("-hcl=raft_snapshot_threshold=256", "-hcl=raft_trailing_logs=256", '-hcl=raft_snapshot_interval="5s"')
LOOPBACK, UPSTREAM_PORT = "127.0.0.1", 9191
CASES = {"32 connections": {}, "a connection per request": {"header": "Connection: close"}}


class Bench:
    """An agent with its broker."""

    def __init__(self, stack: ExitStack, host: Host, *flags: str) -> None:
        self.stack, self.host = stack, host
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.folder.chmod(0o755)  # nginx' workers read there
        self.broker = BrokerProcess(self.folder / "broker.sock", self.folder / "brokers")
        stack.callback(self.broker.kill)
        self.broker.start()
        settings = {"netns_broker": str(self.broker.path), "default_intention_policy": "deny"}
        self.agent = InstalledAgent("bench", self.folder, *flags, settings=settings)
        self.agent.address = host.address
        stack.enter_context(self.agent.serving())
        self.root = Root(self.agent)
        self.root.enroll("first", "first")  # starts the workers

    @property
    def pids(self) -> tuple[int, ...]:
        return *self.agent.worker_pids(), self.agent.running.pid, self.broker.process.pid

    def start(self, name: str, service: str, container: Host, **fields) -> dict[str, str]:
        self.broker.add(name, container.namespace)
        return self.root.enroll(name, service, name, **fields)["Hosts"]

    def nginx(self, name: str, host: Host) -> None:
        (self.folder / name).mkdir()
        with host.entered():
            self.stack.callback(end, start_service(nginx_command(self.folder / name, LOOPBACK)))

    def wait_for(self, caller: Host, address: str, port: int, body: bytes = BODY) -> None:
        def responds() -> bool:
            try:
                with caller.entered():
                    return get(address, port) == (200, body)
            except OSError, AssertionError:
                return False

        wait_until(responds, timeout_s=READY_S, why=self.agent.log.read_text)


@contextmanager
def _bench(containers: int, *flags: str) -> Iterator[tuple[Bench, list[Host]]]:
    with hosts(containers + 1) as (host, *others), host.entered(), ExitStack() as stack:
        for one in (host, *others):
            with closing(Network(os.open(f"/run/netns/{one.namespace}", os.O_RDONLY), "")) as network:
                network.route_virtual_ips()
        for one in others:
            with one.entered():
                subprocess.run(["nft", "-f", "-"], input=container_rules(Labels(service="any")), text=True, check=True)
        yield Bench(stack, host, *flags), others


def _rate(given: argparse.Namespace) -> bool:
    """Compare calls by name, between containers and between units, with calls through an explicit upstream.

    There is one worker. Several would get each side's few long connections by chance, which outweighs the difference.
    """
    with _bench(2, "-proxy-workers=1") as (bench, (web, api)):
        agent, root, ports = bench.agent, bench.root, [APPLICATION_PORT]
        for kind in ("container", "unit", "declared"):
            root.allow(f"web-{kind}", f"api-{kind}")
        bench.nginx("container", api)
        bench.nginx("host", bench.host)
        bench.start("api", "api-container", api, Ports=ports)
        container = bench.start("web", "web-container", web)["api-container"]
        root.enroll("api-unit", "api-unit", Ports=ports)
        unit = root.enroll("web-unit", "web-unit")
        redirect = f"ip daddr 240.0.0.0/4 meta l4proto tcp redirect to :{unit['OutboundPort']}"
        rules = f"table ip test {{ chain names {{ type nat hook output priority -101; {redirect}; }}; }}"
        subprocess.run(["nft", rules], check=True)
        upstreams = [{"destination_name": "api-declared", "local_bind_port": UPSTREAM_PORT}]
        for name, proxy in (("api-declared", {}), ("web-declared", {"upstreams": upstreams})):
            body = {"name": name, "port": APPLICATION_PORT, "connect": {"sidecar_service": {"proxy": proxy}}}
            agent.put("/v1/agent/service/register", body)
        sides = {
            "container": (web, container, 80),
            "unit": (bench.host, unit["Hosts"]["api-unit"], 80),
            "declared": (bench.host, LOOPBACK, UPSTREAM_PORT),
        }
        for side in sides.values():
            bench.wait_for(*side)
        *workers, agent_pid, broker_pid = bench.pids
        peers = [Peer(name, one[1], len(workers), (*workers,), (agent_pid, broker_pid)) for name, one in sides.items()]

        def run(options: dict[str, str], peer: Peer) -> Result:
            caller, _, port = sides[peer.name]
            with caller.entered():
                return requests(peer, port, given.seconds, 32, **options)

        is_met = True
        for title, options in CASES.items():
            rounds = alternate(peers, partial(run, options), given.rounds)
            errors = sum(result.errors for results in rounds for result in results)
            for index, peer in enumerate(peers[:2]):
                share, ours, theirs = ratio([(one[index], one[2]) for one in rounds], lambda one: one.per_processor_s)
                print(f"{peer.name}, {title}: {share:.2f} ({ours:.0f} and {theirs:.0f} a CPU second), {errors} failed")
                is_met = is_met and share >= RATIO_MIN and not errors
        return is_met


def _memory(_given: argparse.Namespace) -> bool:
    """Measure the resident memory for each container, of which each has called several services."""
    with _bench(CONTAINERS) as (bench, containers):
        before, services = sum(map(rss_mib, bench.pids)), CONTAINERS // REPLICAS
        for number in range(services):
            for step in range(1, CALLEES + 1):
                bench.root.allow(f"s{number}", f"s{(number + step) % services}")
        names, took_s = [], []
        for number, container in enumerate(containers):
            with container.entered():
                bench.stack.callback(Application(LOOPBACK, APPLICATION_PORT).stop)
            started = time.monotonic()
            names.append(bench.start(f"c{number}", f"s{number % services}", container, Ports=[APPLICATION_PORT]))
            took_s.append(time.monotonic() - started)
        for container, own in zip(containers, names, strict=True):
            assert len(own) == CALLEES
            for address in own.values():
                bench.wait_for(container, address, 80, b"app")
        each = (sum(map(rss_mib, bench.pids)) - before) / CONTAINERS
        print(
            f"{CONTAINERS} containers: {each:.2f} MiB each; median enrollment {sorted(took_s)[len(took_s) // 2]:.3f} s"
        )
        return each <= MIB_MAX


def _churn(_given: argparse.Namespace) -> bool:
    """Count what remains after many containers have each made one call."""
    with _bench(2, *SHORT_LOG) as (bench, (job, api)):
        bench.root.allow("job", "api")
        bench.nginx("api", api)
        bench.start("api", "api", api, Ports=[APPLICATION_PORT])

        def remains(numbers: range) -> tuple[dict[str, int], float]:
            for number in numbers:
                address = bench.start(f"job{number}", "job", job, Ports=[APPLICATION_PORT])["api"]
                bench.wait_for(job, address, 80)
                bench.root.remove(f"job{number}")
                bench.broker.remove(f"job{number}")
            time.sleep(SETTLE_S)
            files = (one for one in bench.agent.data_dir.rglob("*") if "raft" not in one.parts)
            counts = {
                "descriptors": sum(len(os.listdir(f"/proc/{pid}/fd")) for pid in bench.pids),
                "files": len([*files]),
                "instances": len(bench.root.call("GET", "/v1/catalog/node/bench")["Services"]),
                "warnings of workers": (bench.agent.data_dir / "worker.log").read_text().count("WARN"),
            }
            return counts, sum(map(rss_mib, bench.pids))

        before, before_mib = remains(range(WARM_STARTS))
        after, after_mib = remains(range(WARM_STARTS, STARTS))
        changes = ", ".join(f"{name} {before[name]} -> {after[name]}" for name in before)
        print(f"after {WARM_STARTS} and {STARTS} starts: {changes}, memory {before_mib:.0f} -> {after_mib:.0f} MiB")
        return all(after[name] <= before[name] for name in before)


PARTS = {"rate": _rate, "memory": _memory, "churn": _churn}


def main(arguments=()) -> int:
    """Run the measurements. Return 0 if each meets its target."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=8)
    parser.add_argument("--seconds", type=int, default=4)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=[*PARTS])
    given = parser.parse_args(list(arguments))
    if not is_compiled():
        print("Mesh is NOT compiled: these figures say nothing about what users install", file=sys.stderr)
    missed = [name for name in given.parts if not PARTS[name](given)]
    print(f"NOT met: {', '.join(missed)}" if missed else "all met")
    return 1 if missed else 0


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
