"""A service with several ports, called by and served by agents of the last release."""

import contextlib
from pathlib import Path

import pytest

from tests.support.agents.processes import AgentProcess, wait_until
from tests.support.host.needs import needs_history
from tests.support.peers.socket_peers import Application, get
from tests.tools.record_release import checkout

pytestmark = [pytest.mark.extended, needs_history]

RELEASE = "d954ec0b"
PORTS = {"http": 8080, "http-admin": 8081}
DEFAULT_UPSTREAM, ADMIN_UPSTREAM = 9000, 9001


def responder(agent: AgentProcess, port: int) -> str:
    """Return the name of the application that responds to a request, or "" if none does."""
    with contextlib.suppress(OSError, AssertionError):
        status, body = get(agent.address, port)
        return body.decode() if status == 200 else ""
    return ""


def test_older_sidecars_use_only_the_default_port_and_serve_the_others_once_upgraded(tmp_path: Path) -> None:
    new = AgentProcess("new", tmp_path, "-dev")
    old = AgentProcess("old", tmp_path, f"-retry-join={new.gossip_address}")
    old.run_from(checkout(RELEASE))
    with contextlib.ExitStack() as stack:
        for agent in (new, old):
            agent.start()
            stack.callback(agent.kill_workers)
            stack.callback(agent.kill)
        for agent in (new, old):
            agent.wait_ready()
            for name, port in PORTS.items():
                stack.callback(Application(agent.address, port, name=f"{agent.name}/{name}").stop)
            sidecar = {"port": 21000, "proxy": {"local_service_address": agent.address}}
            ports = [{"name": name, "port": port} for name, port in PORTS.items()]
            body = {"name": "api", "ports": ports, "connect": {"sidecar_service": sidecar}}
            agent.put("/v1/agent/service/register", body)
        old.register("till", 8090, sidecar_port=21001, upstreams={"api": DEFAULT_UPSTREAM})
        upstreams = [
            {"destination_name": "api", "destination_port": name, "local_bind_address": new.address,
             "local_bind_port": port}
            for name, port in zip(PORTS, (DEFAULT_UPSTREAM, ADMIN_UPSTREAM), strict=True)
        ]  # fmt: skip
        new.register("web", 8090, sidecar_port=21001, proxy={"upstreams": upstreams})

        def responders(caller: AgentProcess, port: int) -> set[str]:
            return {responder(caller, port) for _ in range(6)}

        for caller in (new, old):
            wait_until(lambda caller=caller: responders(caller, DEFAULT_UPSTREAM) == {"new/http", "old/http"})
        assert responders(new, ADMIN_UPSTREAM) == {"new/http-admin"}

        def is_upgraded() -> bool:
            found = responders(new, ADMIN_UPSTREAM)
            assert "old/http" not in found
            return found == {"new/http-admin", "old/http-admin"}

        old.kill()  # its workers keep running until the upgraded agent replaces them
        old.run_from(Path(__file__).parents[2])
        old.start()
        wait_until(is_upgraded)
