"""The services of a chaos run, the random writes, and the record of what the cluster has acknowledged.

c1 has the callers: `web`, the gateway `edge`, and `guest`, which may call nothing. c2 has `api`, `ledger`, and the TCP
services `db` and `cache`. c3 has a second `cache`, and a second `api`, which is redeployed again and again.
`mesh service add` adds one instance to a host, so the overlapping instances and the jobs on c3 register through the
API, as those of a scheduler do.
"""

import itertools
import json
import socket
import threading
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import dataclass, field
from functools import partial
from random import Random

from tests.chaos.cluster import LOOPBACK, Agent, SecuredCluster, concurrently
from tests.support.peers.socket_peers import Application, Peer

API_PORT, DB_PORT, LEDGER_PORT, CACHE_PORT, GUEST_DB_PORT, GATEWAY_PORT = 9191, 9192, 9193, 9194, 9195, 8443  # on c1
KEYS, TOKENS, JOBS = 500, 20, 3  # how many exist at a time
LOCAL_READ = "/v1/agent/services"  # an agent authorizes it with the permissions that it has cached
_REGISTER = "/v1/agent/service/register"
_GATEWAY_API = "gateway.networking.k8s.io/v1"
_RESOURCES = (
    {"Kind": "service-intentions", "Name": "api", "Sources": [{"Name": "edge", "Action": "allow"}]},
    {
        "apiVersion": _GATEWAY_API,
        "kind": "Gateway",
        "metadata": {"name": "edge"},
        "spec": {"gatewayClassName": "mesh", "listeners": [{"name": "http", "port": GATEWAY_PORT, "protocol": "HTTP"}]},
    },
)


def ledger_path(revision: int) -> str:
    """Return a path that this revision and all earlier ones allow, and that all later ones deny."""
    return "/" + "x" * revision


def _revised(revision: int) -> tuple[dict, ...]:
    """Return the intention of `ledger` and the routes to `api`, on which only /revision/N is routed to no instance."""
    permission = {"Action": "allow", "HTTP": {"PathPrefix": ledger_path(revision)}}
    redirect = {
        "matches": [{"path": {"type": "Exact", "value": f"/revision/{revision}"}}],
        "filters": [{"type": "RequestRedirect", "requestRedirect": {"hostname": "example.com"}}],
    }
    parents = {"sidecars": {"group": "", "kind": "Service", "name": "api"}, "gateway": {"name": "edge"}}
    rules = [redirect, {"backendRefs": [{"name": "api", "port": 80}]}]
    return (
        {"Kind": "service-intentions", "Name": "ledger", "Sources": [{"Name": "web", "Permissions": [permission]}]},
        *(
            {
                "apiVersion": _GATEWAY_API,
                "kind": "HTTPRoute",
                "metadata": {"name": name},
                "spec": {"parentRefs": [parent], "rules": rules},
            }
            for name, parent in parents.items()
        ),
        {"Kind": "service-defaults", "Name": "revision", "Meta": {"number": str(revision)}},
    )


def _stream(resources: tuple[dict, ...]) -> bytes:
    return "\n---\n".join(map(json.dumps, resources)).encode()


def registration(name: str, instance: str, port: int, **sidecar: object) -> dict:
    """Return a service with a sidecar. It has no check of its own, so only its callers notice its faults."""
    return {"Name": name, "ID": instance, "Port": port, "Connect": {"SidecarService": sidecar}}


def _drain(agent: Agent, instance: str) -> None:
    drained = agent.mesh("maint", "-enable", "-drain", f"-service={instance}")
    assert drained.returncode == 0, drained.stderr


class FaultyApplication(Application):
    """An application whose HTTP responses have the status `status`, and wait while `is_running` is clear."""

    def __init__(self, port: int, kind: str) -> None:
        self.status, self.is_running = 200, threading.Event()
        self.is_running.set()
        super().__init__(LOOPBACK, port, name=str(port), kind=kind)

    def _answer(self, connection: socket.socket) -> None:
        peer = Peer(connection)
        connection.settimeout(None)
        while True:
            peer.read_message()
            self.is_running.wait()
            peer.send(b"HTTP/1.1 %d \r\nContent-Length: %d\r\n\r\n%b" % (self.status, len(self._name), self._name))


@dataclass
class Acknowledged:
    """The writes that the cluster must not lose. Tokens are listed by accessor ID."""

    keys: dict[str, int] = field(default_factory=dict)  # each has at least this value
    tokens: list[str] = field(default_factory=list)
    deleted_tokens: set[str] = field(default_factory=set)


class Workload:
    """The deployed applications, and the writes that the cluster must not lose."""

    def __init__(self, cluster: SecuredCluster, rng: Random) -> None:
        self._cluster, self._rng = cluster, rng
        self._numbers = itertools.count(1)
        self._lock = threading.RLock()  # held during each write
        self._applications: dict[int, FaultyApplication] = {}  # by port
        self._jobs: deque[str] = deque()
        self.instances: dict[int, Agent] = {}  # the hosts of the instances of `api`, by port
        self.caches: dict[Agent, FaultyApplication] = {}
        self.revision = 0  # the last one that was attempted
        self.acknowledged = Acknowledged()
        caller, callee, other = cluster.clients
        caller.insist("PUT", "/v1/resources", _stream(_RESOURCES))
        self.revise(caller, insists=True)
        self.write_key(caller)  # an empty prefix cannot be listed
        self._redeployed = self._register(other)
        db, ledger = self._start(callee, "tcp"), self._start(callee)
        for agent in (callee, other):
            port = self._start(agent, "tcp")
            self.caches[agent] = self._applications[port]
            agent.insist("PUT", _REGISTER, registration("cache", "cache", port))
        upstreams = [{"DestinationName": "db", "LocalBindPort": GUEST_DB_PORT}]
        caller.insist("PUT", _REGISTER, registration("guest", "guest", 7000, Proxy={"Upstreams": upstreams}))
        calls = f"api:{API_PORT},db:{DB_PORT},ledger:{LEDGER_PORT},cache:{CACHE_PORT}"
        concurrently(
            [
                partial(caller.set_up, "gateway", "edge", "-bind", LOOPBACK),
                partial(caller.set_up, "service", "add", "web", "-calls", calls, "-yes"),
                partial(callee.set_up, "service", "add", "db", "-port", str(db)),
                partial(callee.set_up, "service", "add", "ledger", "-port", str(ledger)),
                partial(self.deploy, callee),
            ]
        )

    def _start(self, agent: Agent, kind: str = "http") -> int:
        """Start an application on a new port, and return that port. With HTTP, it is also the response's body."""
        port = 10_000 + len(self._applications)
        with agent.host.entered():
            self._applications[port] = FaultyApplication(port, kind)
        return port

    def api_on(self, agent: Agent) -> FaultyApplication:
        """Return a host's instance of `api`."""
        return next(self._applications[port] for port, host in self.instances.items() if host is agent)

    def deploy(self, agent: Agent) -> int:
        """Add the service `api` to a host, and return its port."""
        port = self._start(agent)
        agent.set_up("service", "add", "api", "-port", str(port))
        self.instances[port] = agent
        return port

    def remove(self, agent: Agent, port: int) -> None:
        """Drain and remove what `deploy` has added."""
        _drain(agent, "api")
        agent.set_up("service", "remove", "api")
        self._stop(port)

    def _register(self, agent: Agent) -> int:
        port = self._start(agent)
        agent.insist("PUT", _REGISTER, registration("api", f"api-{port}", port))
        self.instances[port] = agent
        return port

    def _stop(self, port: int) -> None:
        self._applications[port].stop()
        del self.instances[port]

    def redeploy(self) -> None:
        """Replace the instance of `api` on c3."""
        agent, former = self._cluster.clients[2], self._redeployed
        self._redeployed = self._register(agent)
        _drain(agent, f"api-{former}")
        agent.insist("PUT", f"/v1/agent/service/deregister/api-{former}")
        self._stop(former)

    def revise(self, agent: Agent, *, insists: bool = False) -> None:
        """Write the next revision of the rules, which denies one more path."""
        with self._lock:
            self.revision += 1
            write = agent.insist if insists else lambda *request: agent.call(*request, timeout_s=3)
            write("PUT", "/v1/resources", _stream(_revised(self.revision)))

    def write_at_random(self) -> None:
        """Attempt one write, through any agent."""
        writes, weights = (self._write_key, self._replace_token, self._replace_job), (40, 4, 1)
        with self._lock:
            self._rng.choices(writes, weights)[0](self._rng.choice(self._cluster.agents), next(self._numbers))

    def _write_key(self, agent: Agent, number: int) -> None:
        key = f"chaos/{number % KEYS}"
        if agent.call("PUT", f"/v1/kv/{key}", number, timeout_s=2)[0] == 200:
            self.acknowledged.keys[key] = number

    def write_key(self, agent: Agent) -> None:
        """Write a key, until that is acknowledged."""
        with self._lock:
            number = next(self._numbers)
            agent.insist("PUT", "/v1/kv/chaos/last", number)
            self.acknowledged.keys["chaos/last"] = number

    def _replace_token(self, agent: Agent, number: int) -> None:
        token = {"ExpirationTTL": "1h", "ServiceIdentities": [{"ServiceName": f"job-{number}"}]}
        status, body, _ = agent.call("PUT", "/v1/acl/token", token, timeout_s=2)
        tokens = self.acknowledged.tokens
        if status == 200:
            tokens.append(json.loads(body)["AccessorID"])
        if len(tokens) > TOKENS:
            oldest = tokens.pop(0)
            if agent.call("DELETE", f"/v1/acl/token/{oldest}", timeout_s=2)[0] == 200:
                self.acknowledged.deleted_tokens.add(oldest)

    def revoke_token(self) -> str:
        """Create a token, let every agent cache it, and delete it. Return its secret."""
        caller = self._cluster.clients[0]
        token = json.loads(caller.insist("PUT", "/v1/acl/token", {"ServiceIdentities": [{"ServiceName": "revoked"}]}))
        for agent in self._cluster.agents:
            agent.insist("GET", LOCAL_READ, token=token["SecretID"])
        caller.insist("DELETE", f"/v1/acl/token/{token['AccessorID']}")
        self.acknowledged.deleted_tokens.add(token["AccessorID"])
        return token["SecretID"]

    def _replace_job(self, _: Agent, number: int) -> None:
        agent, name = self._cluster.clients[2], f"job-{number}"
        if len(self._jobs) < JOBS:
            self._jobs.append(name)
            agent.call("PUT", _REGISTER, registration(name, name, 7000), timeout_s=2)
        elif agent.call("PUT", f"/v1/agent/service/deregister/{self._jobs[0]}", timeout_s=2)[0] in (200, 404):
            self._jobs.popleft()

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Hold the random writes back."""
        with self._lock:
            yield

    def save_snapshot(self, agent: Agent) -> tuple[bytes, Acknowledged]:
        """Return a snapshot, and the writes that it must contain."""
        with self._lock:
            return agent.insist("GET", "/v1/snapshot"), deepcopy(self.acknowledged)

    def restore(self, agent: Agent, archive: bytes, acknowledged: Acknowledged) -> None:
        with self._lock:
            agent.insist("PUT", "/v1/snapshot?revert-access", archive)
            self.acknowledged = acknowledged
