"""Registrations of several teams on one host."""

from pathlib import Path

from agent.common.definitions import service_definition
from agent.host.services.local_state import LocalState
from agent.system.runtime import Runtime
from mesh.acl.authorizer import AclAuthorizer
from mesh.acl.ports import port_use
from tests.support.state.acl_states import authorizer_with

SHOP = authorizer_with("service:write:shop*", "service:read:*")
API_PORT = 8500


def meshed(name: str, port: int, sidecar: dict | None = None, **proxy: object) -> dict:
    return {"Name": name, "Port": port, "Connect": {"SidecarService": {"Proxy": proxy, **(sidecar or {})}}}


def upstream(port: int, address: str = "") -> list[dict]:
    return [{"DestinationName": "db", "LocalBindPort": port, "LocalBindAddress": address}]


def host(data_dir: Path | None = None) -> LocalState:
    return LocalState("n1", Runtime(seed=1), data_dir=data_dir, agent_ports=(API_PORT,))


async def register(state: LocalState, body: dict, who: AclAuthorizer, token: str = "") -> None:
    await state.add_service(service_definition(body), authorizer=who, token=token or f"secret-{id(who)}")


def withheld(state: LocalState, name: str, use: str, port: int, address: str = "127.0.0.1") -> bool:
    asked = port_use(use, address, port, state.tenants.is_local)
    return state.tenants.objection(f"{name}-sidecar-proxy", name, asked) is not None
