"""The registration of sidecars in other network namespaces, whose ports conflict only within one namespace."""

import pytest

from agent.common.definitions import service_definition
from agent.host.services.local_state import LocalState
from agent.system.runtime import Runtime
from mesh.errors import InvalidRequest, PermissionDenied
from mesh.model.catalog import Proxy
from mesh.model.config.config_entry import ConfigEntry
from mesh.proxyconfig.proxy_defaults import with_defaults
from mesh.rules.traffic.not_followed import not_followed
from tests.support.state.acl_states import authorizer_with

API_PORT = 8500


def pod(name: str, namespace: object, *, port: int = 8080, **proxy: object):
    proxy = {"Mode": "transparent", "Config": {"network_namespace": namespace}, **proxy}
    sidecar = {"Port": 20000, "Proxy": proxy}
    return service_definition({"Name": name, "Port": port, "Connect": {"SidecarService": sidecar}})


def node() -> LocalState:
    return LocalState("node-1", Runtime(seed=1), agent_ports=[API_PORT], has_netns_broker=True)


async def register(state: LocalState, definition) -> None:
    name = definition.service.service
    await state.add_service(definition, token=name, authorizer=authorizer_with(f"service:write:{name}*"))


async def test_pods_with_different_tokens_use_the_same_ports():
    state = node()
    await register(state, pod("shop", "pod-1"))
    await register(state, pod("billing", "pod-2"))
    await register(state, pod("mail", "pod-3", port=API_PORT))
    assert [state.tenants.network_namespace(key) for key in ("shop", "billing-sidecar-proxy")] == ["pod-1", "pod-2"]


async def test_the_ports_of_one_namespace_are_protected_at_any_address():
    state = node()
    await register(state, pod("billing", "pod-1", LocalServiceAddress="192.0.2.7"))
    sidecar = {"Port": 20001, "Proxy": {"Config": {"network_namespace": "pod-1"}}}
    with pytest.raises(PermissionDenied, match="port 8080"):
        await register(
            state, service_definition({"Name": "shop", "Port": 8080, "Connect": {"SidecarService": sidecar}})
        )


async def test_a_foreign_sidecar_does_not_move_the_checks_of_a_service():
    state = node()
    given = {"DestinationServiceName": "shop", "DestinationServiceID": "billing", "Config": {"network_namespace": "p"}}
    await register(state, service_definition({"Name": "shop", "Kind": "connect-proxy", "Port": 1, "Proxy": given}))
    await state.add_service(service_definition({"Name": "billing", "Port": 8080}))
    assert state.tenants.network_namespace("billing") == ""


async def test_an_agent_without_a_broker_rejects_the_registration():
    state = LocalState("node-1", Runtime(seed=1))
    with pytest.raises(InvalidRequest, match="network_namespace of shop-sidecar-proxy needs the setting netns_broker"):
        await state.add_service(pod("shop", "pod-1"))
    assert state.services() == ()


@pytest.mark.parametrize("namespace", [7, None, ["pod"], "/proc/1/ns/net", "..", "a\nb", "x" * 129])
def test_an_invalid_name_is_rejected(namespace):
    with pytest.raises(InvalidRequest, match=r"Proxy\.Config\.network_namespace"):
        pod("shop", namespace)


def test_a_gateway_has_no_network_namespace():
    with pytest.raises(InvalidRequest, match="network_namespace configuration is invalid"):
        service_definition({"Name": "edge", "Kind": "api-gateway", "Proxy": {"Config": {"network_namespace": "pod"}}})


def test_proxy_defaults_cannot_set_it():
    entry = ConfigEntry("proxy-defaults", "global", {"Config": {"network_namespace": "pod-1"}})
    assert "Config.network_namespace cannot be a default" in next(not_followed(entry))
    assert with_defaults(Proxy("web"), {("proxy-defaults", "global"): entry}).network_namespace == ""
