"""The conditions on the agent and the catalog under which the leader returns a private key."""

import json

import pytest
from msgspec.structs import replace

from agent.cluster.acl.resolver import ServerResolver
from agent.cluster.state.guard import AuthorizerLookup, Guard
from agent.common.rpc.calls import Principal, PrivateKeyCall
from agent.server.leader.key_requests import KeyRequests
from agent.system.cluster_time import ClusterTime
from mesh.acl.usage import Usage
from mesh.errors import NotFound, PermissionDenied
from mesh.model.catalog import Node, Proxy, Service
from mesh.model.command import EntriesApply, Register
from mesh.model.security.private_keys import private_key_of
from mesh.rules.effective.compiler import ConfigCompiler
from mesh.rules.effective.config import EffectiveConfig
from mesh.rules.gateways.compiler import GatewayCompiler
from mesh.rules.gateways.key_access import refers_to, require_key_permission
from mesh.rules.gateways.model import Gateway, GatewaySet, Listener, ListenerTls
from mesh.rules.traffic.credentials import CredentialRef
from mesh.rules.traffic.sources import Source
from tests.mesh.state.state_log import Log
from tests.support.credentials.secrets import CHAIN, KEY_PEM, entries_of, secret
from tests.support.gateways.gateway_api import gateway, listener, resource, route
from tests.support.resources import login
from tests.support.state.acl_states import authorizer_with

SHOP = CredentialRef("Secret", "shop", "default")
EDGE = Service("edge", "edge", kind="api-gateway", proxy=Proxy())
CALL = PrivateKeyCall(SHOP, "n1", "edge", speaker=Principal("", agent="n1"))


@pytest.fixture
def requests():
    log = Log()
    https = listener("https", 443, "HTTPS", tls={"certificateRefs": [{"name": "shop"}]})
    clients = {
        "frontend": {"default": {"validation": {"caCertificateRefs": [{"group": "", "kind": "Secret", "name": "ca"}]}}}
    }
    log.apply(
        EntriesApply(entries_of(secret(), secret(name="ca", ca_crt=CHAIN), json.dumps(gateway(https, tls=clients))))
    )
    for service in (EDGE, replace(EDGE, service="other", service_id="other"), Service("edge", "plain")):
        log.apply(Register(Node("n1", "10.0.0.1"), service))
    judge = AuthorizerLookup(ServerResolver(log.store, "dc1", ClusterTime(float), None), Usage())
    return KeyRequests(log.store, Guard(log.store, judge), "dc1")


async def test_the_agent_of_a_gateway_obtains_its_key(requests):
    assert private_key_of(await requests.answer(CALL)) == KEY_PEM


@pytest.mark.parametrize(
    ("changes", "error"),
    [
        ({"speaker": Principal("", agent="n2")}, PermissionDenied),
        ({"speaker": Principal("", agent="n2"), "node": "n2"}, NotFound),
        ({"proxy_id": "other"}, NotFound),
        ({"proxy_id": "plain"}, NotFound),
        ({"ref": replace(SHOP, name="ca")}, NotFound),
    ],
    ids=["another node's proxy", "no proxy", "another gateway", "not a proxy", "used only as a CA"],
)
async def test_no_other_request_obtains_a_key(requests, changes, error):
    with pytest.raises(error):
        await requests.answer(replace(CALL, **changes))


async def test_no_proxy_obtains_the_keys_of_an_issuer():
    metadata = {"name": "shop", "labels": {"mesh/issuer-secret": "true"}}
    tsig = {"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": {"key": "a2V5"}}
    server = {"port": {"name": "https", "number": 443, "protocol": "HTTPS"}, "hosts": ["*"]}
    spec = {"selector": {"app": "edge"}, "servers": [server | {"tls": {"mode": "SIMPLE", "credentialName": "shop"}}]}
    edge = {"apiVersion": "networking.istio.io/v1", "kind": "Gateway", "metadata": {"name": "edge"}, "spec": spec}
    log = Log()
    log.apply(EntriesApply(entries_of(secret(), json.dumps(edge))))
    log.apply(Register(Node("n1", "10.0.0.1"), EDGE))
    judge = AuthorizerLookup(ServerResolver(log.store, "dc1", ClusterTime(float), None), Usage())
    requests = KeyRequests(log.store, Guard(log.store, judge), "dc1")
    await requests.answer(CALL)
    log.apply(EntriesApply(entries_of(json.dumps(tsig))))
    with pytest.raises(NotFound):
        await requests.answer(CALL)


async def test_a_gateway_obtains_only_the_login_secrets_that_it_uses_and_no_key_in_their_place():
    log, rules = (
        Log(),
        [
            login.protected("/a", "Secret", "users"),
            *(login.protected(f"/{one}", "Secret", one) for one in ("shop", "tsig")),
        ],
    )
    of_issuer = login.opaque("tsig", {"key": "hunter2"})
    of_issuer["metadata"]["labels"] = {"mesh/issuer-secret": "true"}
    manifests = (gateway(), route("api", *rules), login.users(), login.users(name="unused"), of_issuer)
    log.apply(EntriesApply(entries_of(secret(), *map(json.dumps, manifests))))
    log.apply(Register(Node("n1", "10.0.0.1"), EDGE))
    judge = AuthorizerLookup(ServerResolver(log.store, "dc1", ClusterTime(float), None), Usage())
    requests, users = KeyRequests(log.store, Guard(log.store, judge), "dc1"), replace(SHOP, name="users", part="users")
    assert login.HASHES["bcrypt"] in private_key_of(await requests.answer(replace(CALL, ref=users)))
    for changes in ({"name": "unused"}, {"name": "shop"}, {"name": "tsig"}, {"part": ""}, {"part": "client"}):
        with pytest.raises(NotFound):
            await requests.answer(replace(CALL, ref=replace(users, **changes)))


def test_the_permission_for_a_gateway_covers_a_providers_secret_in_another_namespace_only_with_a_grant():
    pod, ref = (
        replace(EDGE, service="edge_shop", meta={"namespace": "shop"}),
        CredentialRef("Secret", "sso", "default", part="client"),
    )
    spec = {"from": [{"group": "gateway.networking.k8s.io", "kind": "Gateway", "namespace": "shop"}]}
    grant = resource("ReferenceGrant", "sso", spec | {"to": [{"group": "", "kind": "Secret"}]})
    rule = login.protected("/", "ExtensionProvider", "sso")
    own = (gateway(namespace="shop"), route("api", rule, namespace="shop", parentRefs=[{"name": "edge"}]))

    def may_have(use, *more):
        config = ConfigCompiler().compile(
            {one.key: one for one in entries_of(*map(json.dumps, (login.providers("https://id.test"), *own, *more)))}
        )
        return refers_to(config, GatewayCompiler().compile(config), pod, ref, use)

    assert (may_have("gateway"), may_have("gateway", grant), may_have("any")) == (False, True, True)


def test_a_secret_needs_a_permission_of_its_own():
    own, inline = "service:write:edge", CredentialRef("inline-certificate", "shop")
    require_key_permission(authorizer_with(own), EDGE, inline)
    require_key_permission(authorizer_with(own, "service:write:/ns/default/secret/shop"), EDGE, SHOP)
    for words, ref in (((own, "service:write:/ns/default/sa/edge"), SHOP), (("service:write:web",), inline)):
        with pytest.raises(PermissionDenied):
            require_key_permission(authorizer_with(*words), EDGE, ref)


def test_the_permission_for_a_gateway_covers_only_the_keys_of_its_listeners():
    pod = replace(EDGE, service="edge_shop", meta={"namespace": "shop", "istio": "any"})
    granted = authorizer_with("service:write:edge_shop", "service:write:/ns/shop/gateway/edge")
    assert require_key_permission(granted, pod, SHOP) == "gateway"
    with pytest.raises(PermissionDenied):
        require_key_permission(granted, replace(pod, meta={"namespace": "bank"}), SHOP)
    listeners = (Listener("https", 443, "https", tls=ListenerTls((SHOP,))),)
    own = Gateway(Source("Gateway", "edge", "shop"), listeners, "edge", "shop")
    others = (replace(own, namespace="bank"), replace(own, service="", namespace="", selector={"istio": "any"}))
    assert refers_to(EffectiveConfig(), GatewaySet((own,)), pod, SHOP, "gateway")
    assert refers_to(EffectiveConfig(), GatewaySet(others), pod, SHOP, "any")
    assert not refers_to(EffectiveConfig(), GatewaySet(others), pod, SHOP, "gateway")
