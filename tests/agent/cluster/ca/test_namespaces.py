"""Certificates that state a namespace: who obtains them, and what a service gets when the CA denies the namespace."""

import copy

import pytest
import trio
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from agent.cluster.ca import leaves
from agent.cluster.ca.declarations import Declaration
from agent.cluster.ca.leaves import LeafManager
from agent.cluster.state.permissions import require_call
from agent.common.rpc.calls import SignLeafCall
from mesh.acl.agents import AgentAuthorizer
from mesh.acl.authorizer import AclAuthorizer
from mesh.acl.builtin import service_identity
from mesh.acl.suggestion import least_rules
from mesh.acl.usage import UsageRecord
from mesh.ca.authority import trust_domain
from mesh.ca.leaf import create_csr, pem_to_der, stated_in
from mesh.ca.subject import subject_of
from mesh.ca.svid import read_svid
from mesh.errors import PermissionDenied, Refused
from mesh.model.catalog import Node, Service
from mesh.model.command import Register
from mesh.model.security.acl import Rule
from mesh.model.security.ca import LEAF_LIFETIME_S
from mesh.model.security.workload_identity import UNVERIFIED
from mesh.names import ServiceRef, agent_spiffe_id, service_spiffe_id
from tests.support.credentials.certificates import NOW_S
from tests.support.state.state_backend import StateBackend, WallClock

KEY = ec.generate_private_key(ec.SECP256R1())


def write(name, *, is_prefix=False, level="write"):
    return Rule("service", name, is_prefix, level)


def web_and(*rules):
    return AclAuthorizer((*service_identity("web"), *rules), accessor="web")


class Servers(StateBackend):
    """A CA behind the servers' permission check."""

    def __init__(self):
        super().__init__(WallClock(NOW_S))
        self.tokens = {None: AgentAuthorizer("host"), "plain": web_and(), "prod": web_and(write("/ns/prod/sa/web"))}
        self.token = None

    def on_behalf(self, token):
        found = copy.copy(self)
        found.token = token
        return found

    async def sign_leaf(self, csr_der, namespace="", service_account=""):
        call = SignLeafCall(csr_der, namespace, service_account)
        require_call(self.fsm.store, self.tokens[self.token], call)
        return await super().sign_leaf(csr_der, call.namespace, call.service_account)

    @property
    def domain(self):
        return trust_domain(self.fsm.store.roots.cluster_id)

    def csr(self):
        return create_csr(KEY, service_spiffe_id(self.domain, "dc1", "web"))


@pytest.fixture
async def servers():
    servers = Servers()
    await servers.authority.ensure_root()
    service = Service(service_id="web", service="web", meta={"namespace": "prod"})
    await servers.apply(Register(Node("host", "127.0.0.1"), service))
    return servers


async def started(servers, nursery, data_dir=None, **more):
    manager = LeafManager(backend=servers, runtime=WallClock(NOW_S), datacenter="dc1", data_dir=data_dir, **more)
    await nursery.start(manager.run)
    return manager


async def test_the_subject_states_the_namespace_and_the_spiffe_id_stays(servers):
    issued = await servers.authority.sign(servers.csr(), "prod", "frontend")
    svid = read_svid(pem_to_der(issued.certificate_pem)[0], trust_domain=servers.domain, role="client")
    assert str(svid.spiffe_id) == f"spiffe://{servers.domain}/ns/default/dc/dc1/svc/web"
    assert svid.workload == ServiceRef("web", "prod", "dc1", service_account="frontend")


@pytest.mark.parametrize(("namespace", "is_critical"), [("", True), ("prod", False)])
async def test_the_alternative_name_is_critical_only_without_a_subject(servers, namespace, is_critical):
    issued = await servers.authority.sign(servers.csr(), namespace)
    extensions = x509.load_pem_x509_certificate(issued.certificate_pem.encode()).extensions
    assert extensions.get_extension_for_class(x509.SubjectAlternativeName).critical == is_critical


async def test_the_subject_of_a_csr_is_not_copied(servers):
    names = x509.load_der_x509_csr(servers.csr()).extensions[0].value
    builder = x509.CertificateSigningRequestBuilder(subject_of("prod", "web")).add_extension(names, critical=True)
    csr = builder.sign(KEY, hashes.SHA256()).public_bytes(serialization.Encoding.DER)
    assert stated_in(await servers.on_behalf("plain").sign_leaf(csr)) == ("", "")


@pytest.mark.parametrize("subject", [("prod/sa/web", ""), ("Prod", ""), ("", "web"), (UNVERIFIED, "web"), ("a", "b,c")])
async def test_an_invalid_namespace_or_account_is_rejected(servers, subject):
    with pytest.raises(Refused, match="is invalid"):
        await servers.authority.sign(servers.csr(), *subject)


async def test_an_agent_identity_has_no_namespace(servers):
    with pytest.raises(Refused, match="is not a service"):
        await servers.authority.sign(create_csr(KEY, agent_spiffe_id(servers.domain, "dc1", "host")), "prod")


EVERYTHING_BUT_BILLING = web_and(write("", is_prefix=True), write("billing", level="read"))


@pytest.mark.parametrize(
    ("authorizer", "subject", "is_entitled"),
    [
        (web_and(), ("prod", ""), False),
        (web_and(), ("default", ""), False),
        (web_and(), (UNVERIFIED, ""), True),
        (AgentAuthorizer("host"), ("prod", ""), False),  # although the service is registered there with that namespace
        (web_and(write("prod", is_prefix=True), write("n", is_prefix=True)), ("prod", ""), False),
        (web_and(write("/ns/prod/sa/web")), ("prod", ""), True),
        (web_and(write("/ns/prod/sa/web")), ("prod", "billing"), False),
        (web_and(write("/ns/prod/", is_prefix=True)), ("prod", "billing"), True),
        (web_and(write("/ns/prod/", is_prefix=True)), ("prod-eu", ""), False),
        (
            AclAuthorizer([write("/ns/prod/", is_prefix=True)]),
            ("prod", ""),
            False,
        ),  # the service needs its own permission
        (EVERYTHING_BUT_BILLING, ("prod", "frontend"), True),
        (EVERYTHING_BUT_BILLING, ("prod", "billing"), False),
    ],
)
async def test_only_a_token_with_the_permission_obtains_a_namespace(servers, authorizer, subject, is_entitled):
    servers.tokens["tested"] = authorizer
    signing = servers.on_behalf("tested").sign_leaf(servers.csr(), *subject)
    if is_entitled:
        assert stated_in(await signing) == subject
    else:
        with pytest.raises(PermissionDenied):
            await signing


def test_a_suggested_policy_does_not_merge_namespaces_with_services():
    names = [*(f"shop-{number}" for number in range(9)), "/ns/prod/sa/web"]
    rules = least_rules(UsageRecord("a", "service", "write", name, is_prefix=False, refused=True) for name in names)
    assert rules == (write("/ns/prod/sa/web"), write("shop-", is_prefix=True))


async def test_a_leaf_is_not_shared_between_namespaces_or_tokens(autojump_clock, servers, nursery):
    manager = await started(servers, nursery)
    declarations = (Declaration("prod", token="prod"), Declaration("prod", token="plain"), Declaration("a b"), None)
    found = [await manager.leaf("web", declaration=one) for one in declarations]
    assert [stated_in(leaf.issued)[0] for leaf in found] == ["prod", UNVERIFIED, UNVERIFIED, ""]
    problems = [manager.namespace_problem("web", one) for one in declarations]
    assert (problems[0], problems[3]) == ("", "")
    assert "lacks permission 'service:write' on \"/ns/prod/sa/web\"" in problems[1]
    assert "'a b' is invalid" in problems[2]
    assert problems[1].cause == problems[2].cause == "certificate_denied"


async def test_a_denied_namespace_is_logged_once_and_obtained_after_a_grant(autojump_clock, servers, nursery, caplog):
    manager, declared = await started(servers, nursery), Declaration("prod", token="plain")
    manager.hold("web", declared)
    await trio.sleep(600)
    assert stated_in(manager.current("web", declared).issued) == (UNVERIFIED, "")
    assert (len(servers.signed_at), caplog.text.count("/ns/prod/sa/web")) == (1, 1)
    servers.tokens["plain"] = servers.tokens["prod"]
    await trio.sleep(leaves.UNVERIFIED_RETRY_S[1] + 1)
    assert stated_in(manager.current("web", declared).issued) == ("prod", "")
    assert manager.namespace_problem("web", declared) == ""


@pytest.mark.slow
async def test_a_revoked_namespace_ends_shortly_before_its_leaf_expires(autojump_clock, servers, nursery, monkeypatch):
    monkeypatch.setattr(leaves, "CLOCK_CHECK_S", 3600.0)
    monkeypatch.setattr(leaves, "UNVERIFIED_RETRY_S", (1800.0, 1800.0))
    manager, declared = await started(servers, nursery), Declaration("prod", token="prod")
    manager.hold("web", declared)
    first = await manager.leaf("web", declaration=declared)
    servers.tokens["prod"] = web_and()
    await trio.sleep(0.93 * LEAF_LIFETIME_S)
    assert manager.current("web", declared) is first
    assert "lacks permission" in manager.namespace_problem("web", declared)
    await trio.sleep(0.05 * LEAF_LIFETIME_S)
    assert stated_in(manager.current("web", declared).issued) == (UNVERIFIED, "")


async def test_a_revoked_namespace_ends_when_its_root_is_retired(autojump_clock, servers, nursery):
    manager, declared = await started(servers, nursery), Declaration("prod", token="prod")
    manager.hold("web", declared)
    first = await manager.leaf("web", declaration=declared)
    servers.tokens["prod"] = web_and()
    await servers.authority.renew()
    await trio.sleep(300)
    assert manager.current("web", declared) is first
    await servers.authority.retire_old_roots(None)
    await trio.sleep(300)
    assert manager.current("web", declared).issued.root_id == manager.roots.active_root_id


async def test_a_leaf_with_a_namespace_survives_a_restart_without_its_token_on_disk(servers, nursery, tmp_path):
    servers.tokens["the-secret"] = servers.tokens["prod"]
    declared = Declaration("prod", token="the-secret")
    first = await (await started(servers, nursery, tmp_path)).leaf("web", declaration=declared)
    assert await (await started(servers, nursery, tmp_path)).leaf("web", declaration=declared) == first
    assert [b"the-secret" in path.read_bytes() for path in tmp_path.glob("leaves/*.leaf")] == [False]


async def test_the_leaf_of_a_former_token_is_dropped(autojump_clock, servers, nursery):
    manager, declared = await started(servers, nursery), Declaration("prod", token="prod")
    await manager.leaf("web", declaration=declared)
    await trio.sleep(leaves.DECLARED_UNUSED_S + 2 * leaves.CLOCK_CHECK_S)
    assert manager.current("web", declared) is None


async def test_a_leaf_is_renewed_for_other_registrants_but_not_at_a_restart(autojump_clock, servers, tmp_path):
    requests, secrets = [], ["first"]

    async def sign_leaf(csr_der, *, registrants):
        requests.append((*registrants.secrets, registrants.had_namespace))
        return await servers.authority.sign(csr_der, "dev")

    servers.sign_leaf = sign_leaf
    for later in ("first", "second", "second"):
        async with trio.open_nursery() as nursery:
            manager = await started(servers, nursery, tmp_path, registrants_of=lambda _: tuple(secrets))
            manager.hold("web")
            await trio.sleep(60)
            secrets[0] = later
            manager.tokens_changed()
            await trio.sleep(60)
            nursery.cancel_scope.cancel()
    assert requests == [("first", False), ("second", True)]
