"""The processes of the demo: five agents and the applications, on ports that are reserved for this run."""

import json
import os
import secrets
import signal
import socket
import uuid
from base64 import b64encode
from collections.abc import Awaitable, Callable, Iterable
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from subprocess import DEVNULL, STDOUT
from typing import Any

import httpx
import msgspec
import trio

from agent.common.http.api_client import AgentClient, AgentError, open_agent_client
from agent.system import program
from agent.system.net.unix_peers import peer_of
from mesh.errors import Unreachable

SERVERS = ("server-1", "server-2", "server-3")
CLIENTS = ("client-1", "client-2")
TIMEOUT_S = 120.0  # of each wait, long enough for a busy machine
REQUEST_ERRORS = (AgentError, Unreachable, httpx.HTTPError)
_POLL_S = 0.1
_STOP_TIMEOUT_S = 12.0
# Each running demo reserves its own block of ports, so that several demos can run concurrently.
_FIRST_PORT, _LAST_PORT, _BLOCK_PORTS = 18500, 19500, 100
_SIDECAR_PORTS = 4


class DemoFailed(Exception):
    """A step of the demo failed. The message names the step and the cause."""


class _Agent(msgspec.Struct, frozen=True, kw_only=True):
    name: str
    http_port: int
    serf_port: int

    @property
    def address(self) -> str:
        return f"http://127.0.0.1:{self.http_port}"


class _Ports:
    """A range of TCP ports that is reserved for this demo until `close`.

    The first free range is used, so the demo's addresses are usually the same in every run.
    """

    def __init__(self) -> None:
        self._next = self._last = 0
        self._guard = self._hold_block()

    def _hold_block(self) -> socket.socket:
        for first in range(_FIRST_PORT, _LAST_PORT, _BLOCK_PORTS):
            guard = socket.socket()
            guard.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                guard.bind(("127.0.0.1", first))
                guard.listen(1)
            except OSError:
                guard.close()
                continue
            self._next, self._last = first + 1, first + _BLOCK_PORTS - 1
            return guard
        raise DemoFailed(f"no free block of ports from {_FIRST_PORT} to {_LAST_PORT}; stop other running demos")

    def close(self) -> None:
        """Release the port range, so that another demo can use it."""
        self._guard.close()

    def take(self, count: int = 1) -> int:
        """Allocate `count` consecutive free ports and return the first."""
        while self._next + count - 1 <= self._last:
            first, self._next = self._next, self._next + 1
            if all(self._is_free(port) for port in range(first, first + count)):
                self._next = first + count
                return first
        raise DemoFailed(f"other programs use too many of the ports up to {self._last}; stop them and try again")

    @staticmethod
    def _is_free(port: int) -> bool:
        for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
            with socket.socket(socket.AF_INET, kind) as probe:
                if kind == socket.SOCK_STREAM:
                    probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                try:
                    probe.bind(("127.0.0.1", port))
                except OSError:
                    return False
        return True


class Cluster:
    """The demo's processes by name. Their configuration, data and logs are in `folder`."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.ports = _Ports()
        self.agents = {
            name: _Agent(name=name, http_port=self.ports.take(), serf_port=self.ports.take())
            for name in (*SERVERS, *CLIENTS)
        }
        self.clients: dict[str, AgentClient] = {}
        self.token = str(uuid.uuid4())  # the initial management token
        self._gossip_key = b64encode(secrets.token_bytes(32)).decode()
        self._processes: dict[str, trio.Process] = {}
        self._open_clients = AsyncExitStack()

    async def start(self) -> None:
        """Configure and start all agents."""
        for name, agent in self.agents.items():
            (self.folder / f"{name}.json").write_text(json.dumps(self._config(agent), indent=2))
            await self.start_agent(name)
            client = open_agent_client(agent.address, self.token)
            self.clients[name] = await self._open_clients.enter_async_context(client)

    def _config(self, agent: _Agent) -> dict[str, object]:
        is_server = agent.name in SERVERS
        sidecar_port = self.ports.take(_SIDECAR_PORTS)
        config: dict[str, object] = {
            "node_name": agent.name,
            "data_dir": str(self.folder / agent.name),
            "bind_addr": "127.0.0.1",
            "log_level": "INFO",
            "proxy_workers": 1,  # five agents share this machine
            "retry_join": [f"127.0.0.1:{self.agents[name].serf_port}" for name in SERVERS],
            "retry_interval": "1s",
            "encrypt": self._gossip_key,
            "leave_on_terminate": not is_server,
            "gossip_lan": {"leave_propagate_delay": "0s"},  # agents leave only when the whole demo stops
            "acl": {"tokens": {"agent": self.token}},
            "default_intention_policy": "deny",
            "ports": {
                "http": agent.http_port,
                "serf_lan": agent.serf_port,
                "serf_wan": -1,
                "server": self.ports.take(),
                "dns": -1,
                "sidecar_min_port": sidecar_port,
                "sidecar_max_port": sidecar_port + _SIDECAR_PORTS - 1,
            },
        }
        if is_server:
            tokens = {"agent": self.token, "initial_management": self.token}
            acl = {"enabled": True, "default_policy": "deny", "tokens": tokens}
            config |= {"server": True, "bootstrap_expect": len(SERVERS), "acl": acl}
            config["connect"] = {"initial_protocol": "auto"}
            # The killed server keeps its vote, and a busy machine does not make the others unhealthy.
            config["autopilot"] = {"cleanup_dead_servers": False, "last_contact_threshold": "2s"}
        return config

    async def start_agent(self, name: str) -> None:
        await self.spawn(name, "agent", "agent", "-config-file", str(self.folder / f"{name}.json"))

    async def spawn(self, name: str, module: str, *arguments: str) -> None:
        # A new session, so that Ctrl-C reaches only the demo, which then stops its processes in order.
        with (self.folder / f"{name}.log").open("ab") as log:
            self._processes[name] = await trio.lowlevel.open_process(
                program.command(module, *arguments),
                stdin=DEVNULL,
                stdout=log,
                stderr=STDOUT,
                start_new_session=True,
            )

    async def kill(self, name: str) -> None:
        process = self._processes.pop(name)
        process.kill()
        await process.wait()

    async def write(self, path: str, body: object, agent: str = CLIENTS[0]) -> None:
        """Send an idempotent PUT request. Repeat it after an error, since a busy machine can cause an election."""

        async def is_written() -> bool:
            await self.clients[agent].call("PUT", path, body)
            return True

        await self.wait(f"{agent} to accept PUT {path}", is_written)

    async def wait_for(self, what: str, path: str, condition: Callable[[Any], object]) -> None:
        """Poll a path of the HTTP API until `condition` is true for the decoded response."""

        async def is_met() -> bool:
            return bool(condition(await self.clients[CLIENTS[0]].get(path, object)))

        await self.wait(what, is_met)

    async def wait_for_proxies(self) -> None:
        """Wait until the proxies of all hosts enforce all earlier writes."""
        await self.wait_for(
            "the proxies to apply a change",
            "/v1/mesh/propagation",
            lambda state: state["Complete"] and not state["Nodes"],
        )

    async def wait_for_leader(self) -> str:
        found = ""

        async def elected() -> bool:
            nonlocal found
            for name in sorted(self._processes.keys() & SERVERS):
                state = await self.clients[name].get("/v1/agent/self", dict[str, Any])
                if state["Stats"]["raft"].get("state") == "Leader":
                    found = name
                    return True
            return False

        await self.wait("a leader", elected)
        return found

    async def wait(self, what: str, condition: Callable[[], Awaitable[bool]]) -> None:
        """Poll until `condition` returns true. `what` describes the condition in the timeout message.

        Raise DemoFailed if one of the demo's processes exits, or after TIMEOUT_S.
        """
        last = ""
        with trio.move_on_after(TIMEOUT_S):
            while True:
                self._check_processes()
                try:
                    if await condition():
                        return
                except (*REQUEST_ERRORS, KeyError, ValueError) as error:
                    last = repr(error)
                await trio.sleep(_POLL_S)
        raise DemoFailed(f"timed out after {TIMEOUT_S:.0f} s waiting for {what}. {last}")

    def _check_processes(self) -> None:
        for name, process in self._processes.items():
            if process.returncode is not None:
                lines = (self.folder / f"{name}.log").read_text(errors="replace").splitlines()[-5:]
                raise DemoFailed(f"{name} ended with status {process.returncode}:\n" + "\n".join(lines))

    async def stop(self) -> None:
        """Stop the applications, then the clients, and then the servers."""
        for names in (self._processes.keys() - self.agents.keys(), CLIENTS, SERVERS):
            await self._stop(self._processes[name] for name in names if name in self._processes)
        self._end_workers()
        await self._open_clients.aclose()
        self.ports.close()

    def _end_workers(self) -> None:
        # An agent stops its workers when it leaves. They keep running if the agent was killed or could not leave.
        for path in sorted(self.folder.rglob("*.sock")):
            with socket.socket(socket.AF_UNIX) as control, suppress(OSError):
                control.connect(str(path))
                os.kill(peer_of(control).pid, signal.SIGKILL)

    async def _stop(self, processes: Iterable[trio.Process]) -> None:
        async def stop(process: trio.Process) -> None:
            if process.returncode is not None:
                return
            process.send_signal(signal.SIGTERM)
            with trio.move_on_after(_STOP_TIMEOUT_S):
                await process.wait()
                return
            process.kill()
            await process.wait()

        async with trio.open_nursery() as nursery:
            for process in processes:
                nursery.start_soon(stop, process)
