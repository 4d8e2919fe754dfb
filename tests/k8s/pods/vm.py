"""Hosts outside Kubernetes: network namespaces beside the nodes."""

import json
import os
import re
import subprocess
import sys
from contextlib import contextmanager
from dataclasses import dataclass

from tests.k8s.load_balancer import POOL
from tests.k8s.pods.shop import HERE
from tests.k8s.support import NODES, PATIENCE_S, ROOT, mesh, run
from tests.k8s.worker_node import FIRST, has_overlay
from tests.support.crashes.processes import WatchedProcess

UPSTREAM_PORT = 9191
ROUTER = "10.99.0.254"  # drops every packet


@dataclass(frozen=True)
class Vm:
    """A host on the nodes' network. It has routes to the pods, unless they are on an overlay."""

    number: int

    @property
    def name(self):
        return f"vm{self.number}"

    @property
    def address(self):
        return f"10.99.0.{100 + self.number}"

    @property
    def enter(self):
        """The start of a command that runs on this host."""
        return "ip", "netns", "exec", self.name

    @contextmanager
    def booted(self):
        """Create the host's network for as long as the block runs."""
        name = self.name
        steps = f"""netns add {name}
link add to-{name} type veth peer name eth0 netns {name}
link set to-{name} master node0 up
-n {name} link set lo up
-n {name} address add {self.address}/24 dev eth0
-n {name} link set eth0 address 02:00:00:00:01:0{self.number} up
-n {name} neigh add {ROUTER} lladdr 02:00:00:00:00:fe dev eth0 nud permanent
-n {name} route add default via {ROUTER}
-n {name} route add {POOL} via {FIRST.address}""".splitlines()
        steps += (f"-n {name} route add {node.pod_range} via {node.address}" for node in NODES if not has_overlay())
        try:
            for step in steps:
                run("ip", *step.split())
            yield self
        finally:
            run("ip", "link", "delete", f"to-{name}", fails=True)
            run("ip", "netns", "delete", name, fails=True)

    def run(self, *command, **options):
        """Run a program on the host, and return its output."""
        return run(*self.enter, *command, **options)

    @contextmanager
    def running(self, *command, **options):
        """Run a program on the host for as long as the block runs. `options` are those of Popen."""
        variables = {**os.environ, "VERSION": "vm"}
        process = subprocess.Popen([*self.enter, *command], **{"cwd": ROOT, "env": variables, **options})
        try:
            yield process
        finally:
            process.terminate()
            process.wait(PATIENCE_S)

    @contextmanager
    def running_agent(self, folder):
        """Run an agent for as long as the block runs. `folder` has its `agent.json`, `agent.log` and `data`."""
        command = [*self.enter, sys.executable, "-m", "agent", "agent", f"-config-file={folder}/agent.json"]
        process = WatchedProcess(command, log=folder / "agent.log", other_logs=[folder / "data/worker.log"], cwd=ROOT)
        try:
            yield
        finally:
            process.terminate()
            process.wait(PATIENCE_S)
            print(process.log.read_text())  # for the report of a failed test


@contextmanager
def vm(folder, service, upstream):
    """Run `service` on a host, and yield a function that calls `upstream` from there."""
    config = folder / "agent.json"
    with Vm(1).booted() as host:
        config.write_text(json.dumps(_agent_settings(folder, service, upstream) | {"bind_addr": host.address}))
        with (
            host.running(sys.executable, HERE / "app.py"),
            host.running_agent(folder),
        ):
            yield lambda: host.run("busybox", "wget", "-qO-", f"127.0.0.1:{UPSTREAM_PORT}", fails=True)


def _agent_settings(folder, service, upstream):
    token = json.loads(mesh("acl", "token", "create", f"-service-identity={service}", "-format=json"))["SecretID"]
    proxy = {"upstreams": [{"destination_name": upstream, "local_bind_port": UPSTREAM_PORT}]}
    ports = [{"name": "http", "port": 8080}]
    return {
        "node_name": f"{service}-vm",
        "data_dir": str(folder / "data"),
        "join_token": re.search(r"mesh1\.\S+", mesh("join-token", "create"))[0],
        "proxy_workers": 1,
        "leave_on_terminate": True,
        "proxy_drain_on_leave": True,
        "proxy_drain_time": "2s",
        "service": {"name": service, "ports": ports, "token": token, "connect": {"sidecar_service": {"proxy": proxy}}},
    }
