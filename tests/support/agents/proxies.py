"""The proxies that carry an end-to-end test's traffic. `proxy_fixtures` selects them."""

import json
import re
from collections.abc import Iterable, Mapping

from tests.support.agents.processes import AgentProcess

Instance = tuple[AgentProcess, str]  # a service ID on an agent

WORKERS = "workers"  # the built-in proxy in every role
CALLER, CALLEE, GATEWAY = "caller", "callee", "gateway"  # Envoy in this role, and the built-in proxy in the others
BOTH = "both"  # Envoy as caller and callee


class Proxies:
    """The built-in proxies, which run in their agents' workers."""

    name = WORKERS

    def is_envoy(self, role: str) -> bool:
        """Return whether Envoy is the `CALLER`, the `CALLEE` or the `GATEWAY`."""
        return False

    def agent_settings(self) -> Mapping[str, object]:
        """Return the settings that an agent without -dev needs for these proxies."""
        return {}

    def registration(self, role: str) -> Mapping[str, object]:
        """Return the `proxy` fields for the sidecar of a `CALLER` or a `CALLEE`."""
        return {"config": {"owner": "external"}} if self.is_envoy(role) else {}

    def start(self, callers: Iterable[Instance] = (), callees: Iterable[Instance] = (), *, token: str = "") -> None:
        """Run the sidecars of these registered instances. Agents start their workers themselves."""

    def start_gateway(self, agent: AgentProcess, name: str) -> None:
        """Run this registered gateway."""

    def check(self) -> None:
        """Check the proxies after a test."""

    def pid(self, agent: AgentProcess, instance: str) -> int:
        """Return the newest process that runs the instance's sidecar, or 0."""
        return agent.worker_pid()

    def crash(self, agent: AgentProcess) -> None:
        """Kill the processes of the agent's sidecars. New ones replace them."""
        agent.kill_workers()

    def has_intermediate(self, agent: AgentProcess, service: str) -> bool:
        """Return whether the sidecar's certificate also leads to the previous root, in every process."""
        workers = json.loads(agent.get(f"/v1/agent/proxy/config?service={service}"))["Workers"]
        return all("intermediate" in {row["Kind"] for row in worker["Certificates"]} for worker in workers)

    def has_audited_once(self, agent: AgentProcess, source: str, service: str) -> bool:
        """Return whether the service's sidecar has counted exactly one call that only audit mode allowed."""
        counter = rf'mesh_intentions_audit_denied_total\{{[^}}]*source="{source}"[^}}]*\}} 1\b'
        return re.search(counter, agent.get("/v1/agent/metrics?format=prometheus").decode()) is not None
