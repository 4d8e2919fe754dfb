"""The checks of a chaos run that need a cluster without faults and without writes."""

import base64
import json
import os
import time
from collections.abc import Collection, Iterator
from dataclasses import dataclass

import dns.exception
import dns.message
import dns.query

from tests.chaos.cluster import DNS_PORT, LOOPBACK, Agent, SecuredCluster
from tests.chaos.observers import INSTANCES, QUERIES, REVISION, Observers, fetch, summary, tcp_failure
from tests.chaos.workload import (
    API_PORT,
    CACHE_PORT,
    DB_PORT,
    GATEWAY_PORT,
    GUEST_DB_PORT,
    LEDGER_PORT,
    LOCAL_READ,
    Acknowledged,
    Workload,
    ledger_path,
)
from tests.support.agents.processes import rss_mib

RATE_WINDOW_S = 10.0
CALLS_TO_SEE_ALL = 16
_CALLERS_OF_API = (("web", API_PORT), ("the gateway", GATEWAY_PORT))
# A process may keep idle connections to other servers, and memory that the allocator does not return.
FILES_SLACK, MEMORY_SLACK_MIB, CALLS_SLACK_PER_S = 12, 25.0, 2.0


def _ports_in_dns(agent: Agent) -> object:
    try:
        query = dns.message.make_query("api.service.consul", "SRV")
        with agent.host.entered():
            response = dns.query.tcp(query, LOOPBACK, timeout=2, port=DNS_PORT)
    except (OSError, EOFError, dns.exception.DNSException) as error:
        return repr(error)
    return sorted(record.port for records in response.answer for record in records)


def _comparisons(cluster: SecuredCluster, workload: Workload, observers: Observers) -> Iterator[tuple]:
    """Yield the name, the actual value and the expected value of each thing that must agree."""
    caller, instances = cluster.clients[0], sorted(workload.instances)
    status, body, _ = caller.call("GET", f"{INSTANCES}&consistent", timeout_s=2)
    yield "the leader's instances", summary(body) if status == 200 else body, instances
    for agent in cluster.clients:
        for path in QUERIES:
            expected = workload.revision if path == REVISION else instances
            yield f"the blocking query {path} at {agent}", observers.results.get((agent, path)), expected
        yield f"DNS at {agent}", _ports_in_dns(agent), instances
    for name, port in (("db", DB_PORT), ("cache", CACHE_PORT)):
        yield f"the error of a connection to {name}", tcp_failure(caller, port), ""
    yield "the port of guest is closed", "ConnectionRefused" in tcp_failure(caller, GUEST_DB_PORT), False
    paths = map(ledger_path, (workload.revision - 1, workload.revision))
    yield "the intention of ledger", [fetch(caller, LEDGER_PORT, path)[0] for path in paths], [403, 200]
    for name, port in _CALLERS_OF_API:
        yield f"the route of {name}", fetch(caller, port, f"/revision/{workload.revision}")[0], 302


def disagreement(cluster: SecuredCluster, workload: Workload, observers: Observers) -> str:
    """Return the first sidecar, DNS answer or blocking query that does not show what is deployed, or ""."""
    for name, actual, expected in _comparisons(cluster, workload, observers):
        if actual != expected:
            return f"{name}: {actual}, instead of {expected}"
    return ""


def wrong_endpoints(caller: Agent, ports: Collection[int]) -> str:
    """Return a caller of `api` whose calls are not spread over exactly these instances, or ""."""
    expected = sorted(map(str, ports))
    for name, port in _CALLERS_OF_API:
        if (actual := sorted({fetch(caller, port)[1] for _ in range(CALLS_TO_SEE_ALL)})) != expected:
            return f"the endpoints of {name}: {actual}, instead of {expected}"
    return ""


def lost_write(servers: list[Agent], acknowledged: Acknowledged, mode: str) -> str:
    """Return an acknowledged write that is missing in a read of these servers in this consistency mode, or ""."""
    for server in servers:
        rows = json.loads(server.insist("GET", f"/v1/kv/chaos/?recurse&{mode}"))
        values = {row["Key"]: int(base64.b64decode(row["Value"])) for row in rows}
        tokens = {row["AccessorID"] for row in json.loads(server.insist("GET", f"/v1/acl/tokens?{mode}"))}
        lost = [key for key, number in acknowledged.keys.items() if values.get(key, 0) < number]
        if lost := lost + [accessor for accessor in acknowledged.tokens if accessor not in tokens]:
            return f"{server} lacks {len(lost)} acknowledged writes, such as {lost[0]}"
        if kept := tokens & acknowledged.deleted_tokens:
            return f"{server} still has {len(kept)} deleted tokens, such as {min(kept)}"
    return ""


def accepted_token(cluster: SecuredCluster, secret: str) -> str:
    """Return an agent that does not deny a deleted token, or ""."""
    for agent in cluster.agents:
        if (status := agent.call("GET", LOCAL_READ, token=secret)[0]) != 403:
            return f"{agent} responds to a deleted token with {status}"
    return ""


def memory_mib(cluster: SecuredCluster) -> dict[str, float]:
    """Return the resident memory of each process."""
    return {name: rss_mib(pid) for name, pid in _processes(cluster).items()}


def _processes(cluster: SecuredCluster) -> dict[str, int]:
    found = {agent.name: agent.running.pid for agent in cluster.agents}
    for agent in cluster.clients:
        found |= {f"worker {n} of {agent}": pid for n, pid in enumerate(agent.worker_pids(), 1)}
    return found


@dataclass(frozen=True)
class Usage:
    """The resources that a cluster uses. Any server may lead, and a client's workers are numbered by age."""

    memory_mib: dict[str, float]
    files: dict[str, int]
    calls_per_s: float

    @classmethod
    def of(cls, cluster: SecuredCluster) -> Usage:
        def calls() -> float:
            pages = (server.get("/v1/agent/metrics?format=prometheus").decode() for server in cluster.servers)
            return sum(
                float(one.split()[1]) for page in pages for one in page.split("\n") if one.startswith("mesh_rpc_calls ")
            )

        before = calls()
        time.sleep(RATE_WINDOW_S)
        files = {name: len(os.listdir(f"/proc/{pid}/fd")) for name, pid in _processes(cluster).items()}
        return cls(memory_mib(cluster), files, (calls() - before) / RATE_WINDOW_S)

    def excess_over(self, rest: Usage) -> str:
        """Return a resource that has not returned to its level at rest, or ""."""
        if self.calls_per_s > rest.calls_per_s + CALLS_SLACK_PER_S:
            return f"the servers receive {self.calls_per_s:.1f} calls a second, and {rest.calls_per_s:.1f} at rest"
        for unit, now, then, slack in (
            ("file descriptors", self.files, rest.files, FILES_SLACK),
            ("MiB", self.memory_mib, rest.memory_mib, MEMORY_SLACK_MIB),
        ):
            for name, amount in now.items():
                peers = [level for other, level in then.items() if other == name or other[0] == name[0] == "s"]
                if amount > max(peers, default=0) + slack:
                    return f"{name} has {amount:.0f} {unit}, and {max(peers, default=0):.0f} at rest"
        return ""
