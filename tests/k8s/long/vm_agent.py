"""An agent on a host outside Kubernetes, and a network namespace there that stands for a labelled container."""

import json
import subprocess
import sys
from contextlib import contextmanager

from tests.k8s.support import eventually, run
from tests.support.agents.brokers import BrokerProcess
from tests.support.agents.workloads import as_container
from tests.support.host.namespaces import Host

MANAGEMENT = "7f6b7a4e-0000-4000-8000-000000000066"
# As `mesh init` sets them.
FIRST_SERVER = {
    "server": True,
    "bootstrap": True,
    "bootstrap_secure": True,
    "encrypt": "pUqJrVyVRj5jsiYEkM/tFQ==",
    "acl": {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": MANAGEMENT}},
    "default_intention_policy": "deny",
}


class VmAgent:
    """The agent of `host`, which runs until `stack` closes. Its methods use `token`."""

    def __init__(self, stack, host, folder, settings, token=MANAGEMENT):
        self.host, self.folder, self.token = host, folder / host.name, token
        self.command = ("env", f"CONSUL_HTTP_TOKEN={token}", sys.executable, "-m", "agent")
        self.folder.mkdir()
        self.log, config = self.folder / "agent.log", self.folder / "agent.json"
        own = {"node_name": host.name, "bind_addr": host.address, "data_dir": str(self.folder / "data")}
        own |= {"leave_on_terminate": True}
        own |= {"proxy_workers": 1, "proxy_drain_on_leave": True, "proxy_drain_time": "2s", "ports": {"grpc": 8502}}
        config.write_text(json.dumps(own | settings))
        stack.enter_context(host.running_agent(self.folder))
        eventually(lambda: self._send("GET", "/v1/acl/token/self"), lambda text: "AccessorID" in text)

    def _send(self, method, path, body=None):
        given = ("--json", json.dumps(body)) if body else ()
        request = ("--request", method, "--header", f"X-Consul-Token: {self.token}", *given, f"127.0.0.1:8500{path}")
        return self.host.run("curl", "--silent", "--show-error", "--write-out", "\n%{http_code}", *request, fails=True)

    def call(self, method, path, body=None):
        text, _, status = self._send(method, path, body).rpartition("\n")
        assert status == "200", f"{method} {path}: {status} {text}\n{self.log.read_text()[-3000:]}"
        return json.loads(text or "null")

    def mesh(self, *arguments, **options):
        """Run a command of Mesh on the host."""
        return self.host.run(*self.command, *arguments, **options)

    def allow(self, source, destination):
        self.call("PUT", f"/v1/connect/intentions/exact?source={source}&destination={destination}", {"Action": "allow"})


class Container:
    """A network namespace from which only the mesh leads out. Its agent needs `settings`."""

    def __init__(self, stack, folder):
        self._network, self._hosts = Host(1), folder / "hosts"
        name = self._network.namespace
        run("ip", "netns", "add", name)
        stack.callback(run, "ip", "netns", "delete", name)
        run("ip", "-n", name, "-batch", "-", given="link set lo up\nroute add 240.0.0.0/4 dev lo src 127.0.0.1")
        as_container(self._network)
        broker = BrokerProcess(folder / "broker.sock", folder / "brokers")
        stack.callback(broker.kill)
        broker.start()
        broker.add("container", name)
        self.settings = {"netns_broker": str(broker.path)}
        script = f'mount --bind {self._hosts} /etc/hosts && exec "$@"'
        self.enter = ("ip", "netns", "exec", name, "sh", "-ec", script, "sh")  # `ip` creates a mount namespace

    def enroll(self, agent, service, names):
        """Do what `mesh workloads run` does for a new container, once the agent has addresses for these names."""
        spec = {"Service": service, "Kind": "container", "Name": service, "NetworkNamespace": "container", "Run": "1"}
        hosts = eventually(
            lambda: agent.call("PUT", f"/v1/agent/workload/{service}", spec)["Hosts"], set(names).issubset
        )
        self._hosts.write_text("".join(f"{address} {name}\n" for name, address in hosts.items()))

    def get(self, name):
        """Return the body of a response, or the error."""
        return run(*self.enter, "curl", "--silent", "--show-error", "--max-time", "30", name, fails=True)


@contextmanager
def no_call_fails(*command):
    """Run a caller like `pods/caller.py` while the block runs."""
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout.readline() == "started\n"
            yield
            result = json.loads(process.communicate("", timeout=120)[0])
        finally:
            process.kill()
    print(f"\n  {result}")
    assert not result["failed"], result
