"""A namespace that the registration's token may not use allows no more egress than no namespace."""

import json

import pytest
from msgspec.structs import replace

from agent.cluster.ca.leaves import UNVERIFIED_RETRY_S
from agent.common.definitions.resources import read_resources
from agent.host.sidecars.isolation import Isolation
from agent.system.net.listening import is_local
from mesh.acl.authorizer import AclAuthorizer
from mesh.acl.builtin import service_identity
from mesh.acl.identities import require_namespace
from mesh.acl.tenants import Tenants
from mesh.model.catalog import Upstream
from mesh.model.command import EntriesApply, VirtualIpsBegin
from mesh.model.security.acl import Rule
from mesh.names import ServiceRef
from tests.support.credentials.certificates import NOW_S
from tests.support.resources.egress_manifests import service_entry
from tests.support.sidecars.managed_sidecars import WEB, Agent, proxy_of, register, running, settle
from tests.support.state.state_backend import StateBackend, WallClock

SIDECAR = {
    "apiVersion": "networking.istio.io/v1",
    "kind": "Sidecar",
    "metadata": {"name": "default"},
    "spec": {
        "egress": [{"hosts": ["*/*", "~*/db", "~*/ads.test"]}],
        "outboundTrafficPolicy": {"mode": "REGISTRY_ONLY"},
    },
}
MANIFESTS = (
    SIDECAR,
    service_entry("bank.test", namespace="other", exportTo=["."]),
    service_entry("home.test", exportTo=["."]),
    *map(service_entry, ("ads.test", "pay.test")),
)
TRANSPARENT = proxy_of("web", mode="transparent", upstreams=[Upstream("bank.test", local_bind_port=9191)])
LIMITED = True, {"api", "pay.test"}
DECLARED = False, {"api", "db", "pay.test", "ads.test", "bank.test"}


class Servers(StateBackend):
    """A CA that issues only the namespaces that `authorizer` allows."""

    authorizer = AclAuthorizer(service_identity("web"))

    async def sign_leaf(self, csr_der, namespace="", service_account=""):
        require_namespace(self.authorizer, ServiceRef("web", namespace))
        return await super().sign_leaf(csr_der, namespace, service_account)


@pytest.fixture
async def servers():
    servers = Servers(WallClock(NOW_S))
    await servers.authority.ensure_root()
    await servers.apply(VirtualIpsBegin())
    await register(servers, proxy_of("api"), proxy_of("db"))
    accepted = read_resources({"": "\n---\n".join(map(json.dumps, MANIFESTS)).encode()}).accepted
    await servers.apply(EntriesApply(written=tuple(one.entry for one in accepted)))
    return servers


def agent_in(namespace, servers, *, is_enforced):
    isolation = Isolation(Tenants("", (), is_local), lambda: is_enforced)
    return Agent(servers, WEB, replace(TRANSPARENT, meta={"namespace": namespace}), isolation=isolation)


def egress(agent):
    """Return whether unlisted hosts are blocked, and the services and hosts that have a listener."""
    outbound = agent.served().outbound
    names = {one.external.host if one.external else one.service for one in outbound}
    return any(one.mesh_only for one in outbound), names - {""}


async def test_a_namespace_widens_egress_only_once_the_token_may_use_it(autojump_clock, servers):
    async with running(agent_in("other", servers, is_enforced=True)) as agent:
        await settle(5)
        assert egress(agent) == LIMITED
        servers.authorizer = AclAuthorizer((*service_identity("web"), Rule("service", "/ns/other/", True, "write")))
        await settle(2 * UNVERIFIED_RETRY_S[1])
        assert egress(agent) == DECLARED


@pytest.mark.parametrize(("is_enforced", "expected"), [(True, LIMITED), (False, (False, DECLARED[1] - {"bank.test"}))])
async def test_an_invalid_namespace_is_limited_only_while_acls_are_enforced(
    autojump_clock, servers, is_enforced, expected
):
    async with running(agent_in("not valid", servers, is_enforced=is_enforced)) as agent:
        await settle(5)
        assert egress(agent) == expected
