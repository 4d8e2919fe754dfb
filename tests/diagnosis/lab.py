"""Real agents, applications and traffic for the tests that break a cluster and run `mesh check` on it."""

import http.server
import json
import re
import shlex
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from click.testing import CliRunner, Result

from agent.cli.main import cli
from tests.diagnosis.schedule import assert_schedule_agrees
from tests.support.agents.processes import AgentProcess, wait_until
from tests.support.agents.rewording import Recording
from tests.support.peers.socket_peers import get

APP_PORT, API_SIDECAR_PORT, WEB_SIDECAR_PORT, UPSTREAM_PORT = 8080, 21000, 21001, 9191
PATIENCE_S = 90.0


def mesh(agent: AgentProcess, *arguments: str) -> Result:
    """Run a command of the CLI against the agent."""
    return CliRunner().invoke(cli, arguments, env={"MESH_HTTP_ADDR": agent.url}, catch_exceptions=False)


def first_finding(agent: AgentProcess, cause: str, *flags: str, status: int = 1) -> str:
    """Wait until the first line of `mesh check` matches the regular expression `cause`, and return its fix.

    The findings must be the same if the agent rewords all its messages, and in a scheduled run.
    """
    recording = Recording()
    runs: list[Result] = []

    def is_named() -> bool:
        time.sleep(0.5 * bool(runs))
        with recording.recorded():
            runs.append(mesh(agent, "check", *flags))
        assert not re.search(r'\{"|<html|answered \d|the agent at \S+ reports', runs[-1].output), runs[-1].output
        return bool(re.search(cause, runs[-1].output.partition("\n")[0].rpartition(" -> ")[0]))

    def findings() -> str:  # of all runs, because metrics leave their window before the wait ends
        return "\n".join(dict.fromkeys(line for run in runs for line in run.output.splitlines()))

    wait_until(is_named, timeout_s=PATIENCE_S, why=findings)
    assert runs[-1].exit_code == status, runs[-1].output
    print(runs[-1].output)
    recording.verdicts(agent.url, *flags)
    assert_schedule_agrees(agent, *flags)
    return runs[-1].output.partition("\n")[0].rpartition(" -> ")[2]


def passes(agent: AgentProcess, *flags: str, without: str = "failure:") -> None:
    """Wait until `mesh check` exits 0 and no longer prints `without`, and until a scheduled run agrees."""
    runs: list[Result] = []

    def is_fixed() -> bool:
        time.sleep(0.5 * bool(runs))
        runs.append(mesh(agent, "check", *flags))
        return runs[-1].exit_code == 0 and without not in runs[-1].output

    wait_until(is_fixed, timeout_s=PATIENCE_S, why=lambda: runs[-1].output)
    assert_schedule_agrees(agent, *flags)


def run_suggested(agent: AgentProcess, fix: str, *more: str) -> str:
    """Run the `mesh` command that a fix suggests, and return its output."""
    command = re.search(r"(?:`|: )mesh ([^`]+)", fix)
    assert command, fix
    done = mesh(agent, *shlex.split(command[1]), *more)
    assert done.exit_code == 0, done.output
    return done.output


def start(agent: AgentProcess, *flags: str) -> None:
    """Start or restart the agent with further flags, and wait for its API."""
    agent.kill()
    agent.start(*flags)

    def listens() -> bool:
        assert agent.alive, agent.log.read_text()
        with suppress(OSError), socket.create_connection((agent.address, agent.http), 5):
            return True
        return False

    wait_until(listens)


def has_private_network() -> bool:
    """Return True if only the loopback interface is up, as it is in a network namespace for these tests."""
    links = json.loads(subprocess.run(["ip", "-json", "link", "show", "up"], capture_output=True, check=True).stdout)
    return [link["ifname"] for link in links if link] == ["lo"]


@contextmanager
def blocked(address: str, port: int) -> Iterator[None]:
    """Reject TCP packets to the port, as a firewall would."""
    assert has_private_network(), "this would change the host's firewall: run `.ci/run diagnosis`"
    table = f"ip blocked_{address.replace('.', '_')}_{port}"
    rule = f"type filter hook output priority 0; ip daddr {address} tcp dport {port} reject with tcp reset;"
    subprocess.run(["nft", "-f", "-"], input=f"table {table} {{\nchain out {{ {rule} }}\n}}\n", text=True, check=True)
    try:
        yield
    finally:
        subprocess.run(["nft", f"delete table {table}"], check=True)


class Application(http.server.ThreadingHTTPServer):
    """An HTTP/1.1 application whose status and delay can be changed. With an `upstream`, it relays that status."""

    status, delay_s = 200, 0.0
    upstream: tuple[str, int] | None = None

    def handle_error(self, *_: object) -> None:
        """Ignore callers that disconnect."""


class _Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        time.sleep(self.server.delay_s)
        self.send_response(get(*self.server.upstream)[0] if self.server.upstream else self.server.status)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


class Lab(ExitStack):
    """The agents, applications and traffic of one test or fixture. All of them stop when it exits."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self._folder = folder

    def agent(self, name: str, *flags: str, **settings: object) -> AgentProcess:
        """Return an agent that is not started yet."""
        flags = (*flags, "-proxy-workers=1", "-retry-interval=1s")
        agent = AgentProcess(name, self._folder, *flags, settings=settings)
        self.callback(agent.kill_workers)
        self.callback(agent.kill)
        return agent

    def server(self, **settings: object) -> AgentProcess:
        """Start a cluster of one server."""
        agent = self.agent("s1", "-server", "-bootstrap-expect=1", **settings)
        start(agent)
        wait_until(agent.leader)
        return agent

    def application(self, address: str, port: int = APP_PORT) -> Application:
        """Start an application that responds with 200."""
        app = self.enter_context(Application((address, port), _Handler))
        threading.Thread(target=app.serve_forever, args=(0.05,), daemon=True).start()
        self.callback(app.shutdown)
        return app

    def traffic(self, agent: AgentProcess, upstream: str = "api") -> Callable[[], None]:
        """Register `web`, and call its upstream continuously. Return a function that waits for successful calls."""
        register_web(agent, upstream)
        statuses, stopping = [0], threading.Event()

        def call() -> None:
            while not stopping.wait(0.1):
                try:
                    statuses.append(get(agent.address, UPSTREAM_PORT)[0])
                except OSError, AssertionError:
                    statuses.append(0)

        caller = threading.Thread(target=call)
        caller.start()
        self.callback(caller.join)
        self.callback(stopping.set)

        def succeeds() -> None:
            statuses.clear()
            wait_until(lambda: statuses[-5:] == [200] * 5, timeout_s=PATIENCE_S, why=lambda: str(statuses[-5:]))

        return succeeds


def register_web(agent: AgentProcess, upstream: str) -> None:
    """Register the client-only service `web` with one upstream."""
    declared = {"destination_name": upstream, "local_bind_address": agent.address, "local_bind_port": UPSTREAM_PORT}
    sidecar = {"port": WEB_SIDECAR_PORT, "proxy": {"upstreams": [declared]}}
    agent.put("/v1/agent/service/register", {"name": "web", "connect": {"sidecar_service": sidecar}})


def configure(agent: AgentProcess, kind: str, name: str, **fields: object) -> None:
    """Write a config entry."""
    assert json.loads(agent.put("/v1/config", {"Kind": kind, "Name": name, **fields}))
