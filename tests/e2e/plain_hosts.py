"""Agents in network namespaces that are started as by hand: with a name, a data directory and a seed address."""

import json
import shlex
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.e2e.commands import run_mesh
from tests.support.agents.processes import AgentProcess, Cluster, wait_until
from tests.support.host.namespaces import Host, hosts

FOUNDER = ("-server", "-bootstrap")
NO_FIRST_HOUR = '-hcl=admission_period = "0s"'
ALIVE = 1


class PlainAgent(AgentProcess):
    """An agent on its own host, with the default addresses and ports."""

    def __init__(self, name: str, folder: Path, host: Host, *flags: str) -> None:
        super().__init__(name, folder, *flags)
        self.host, self.address = host, "127.0.0.1"

    def command(self) -> list[str]:
        return [sys.executable, "-m", "agent", "agent", f"-node={self.name}", f"-data-dir={self.data_dir}"]

    def start(self, *more: str) -> None:
        with self.host.entered():
            super().start(*more)

    def request(self, method: str, path: str, body: bytes | None = None, **options: float) -> tuple[int, bytes]:
        with self.host.entered():
            return super().request(method, path, body, **options)

    def mesh(self, command: str, status: int | None = 0) -> str:
        """Run a command line, such as a finding's fix, and return its output."""
        with self.host.entered():
            return run_mesh(self, *shlex.split(command)[1:], status=status).output

    def living(self, query: str = "") -> set[str]:
        rows = json.loads(self.get(f"/v1/agent/members{query}") or b"[]")
        return {row["Name"] for row in rows if row["Status"] == ALIVE}

    def wait_for_log(self, text: str) -> None:
        wait_until(lambda: text in self.log.read_text(), why=self.log.read_text)


def tls_status(agent: AgentProcess) -> dict[str, object]:
    return json.loads(agent.get("/v1/operator/tls") or b"{}")


def wait_until_closed(agent: AgentProcess) -> None:
    wait_until(lambda: tls_status(agent).get("Required"), why=agent.log.read_text)


class Network:
    """The hosts of a test, and the agents that it has started on them."""

    def __init__(self, folder: Path, machines: list[Host]) -> None:
        self.hosts = machines
        self.agents: list[AgentProcess] = []
        self._folder = folder

    def start(self, name: str, number: int, *flags: str) -> PlainAgent:
        agent = PlainAgent(name, self._folder, self.hosts[number], "-proxy-workers=1", *flags)
        self.agents.append(agent)
        agent.start()
        return agent

    def seed(self, number: int) -> str:
        return f"-retry-join={self.hosts[number].address}"


@contextmanager
def network(folder: Path, count: int) -> Iterator[Network]:
    with hosts(count) as machines:
        made = Network(folder, machines)
        try:
            yield made
        finally:
            Cluster(made.agents, []).close()
