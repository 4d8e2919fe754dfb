"""The permissions of a host on the servers, with its own token and its agent's certificate."""

import json
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
import trio
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from msgspec.structs import replace

from agent.api.acl.owners import NameOwnersApi
from agent.cli.security.agent_tls import _print_possible_tokens
from agent.cli.setup import contents
from agent.cluster.joining import joined_by_token
from agent.common.config import AgentConfig
from agent.common.config.acl import Acl
from agent.common.definitions.resources import read_resources
from agent.common.rpc.calls import (
    AdoptNamesCall,
    AgentTlsCall,
    ClaimNamesCall,
    ConfigureCaCall,
    CreateJoinToken,
    GatewayTokenCall,
    GrantNamesCall,
    Principal,
    PrivateKeyCall,
    ReleaseNamesCall,
    RequireTls,
    RevokeAgent,
    SignLeafCall,
)
from agent.server.ca import revocations
from agent.server.ca.leaf_terms import leaf_terms
from agent.server.ca.name_owners import NameOwners
from agent.server.leader.catalog import CatalogReconciler
from agent.system.runtime import Runtime
from mesh.acl.authorizer import AclAuthorizer
from mesh.acl.host_tokens import SHARED_POLICY
from mesh.acl.owners import FORMER, owned, owner_row
from mesh.ca.holders import epochs_of, is_revoked, revocations_of
from mesh.ca.leaf import pem_to_der
from mesh.errors import NotFound, PermissionDenied, Refused, UnknownToken, Unreachable
from mesh.model.addresses.discovered import DISCOVERED_KEY, is_proven
from mesh.model.addresses.node_ports import NODE_PORT_KEY
from mesh.model.addresses.workload_ports import WORKLOAD_PORTS
from mesh.model.catalog import SIDECAR_KIND, Node, Proxy, Service, ServiceAddress, TransparentProxy
from mesh.model.command import (
    AclDelete,
    AclSet,
    Applied,
    ConfigEntrySet,
    Deregister,
    EntriesApply,
    IntentionDelete,
    IntentionUpsert,
    Register,
    RemoteClusterSet,
)
from mesh.model.config.config_entry import ConfigEntry
from mesh.model.intentions.intention import Intention
from mesh.model.remote.remotes import Origin, RemoteCluster
from mesh.model.security.acl import AclOwner, AclPolicy, AclToken, GatewayScope, Grants, HostScope, Rule
from mesh.model.security.ca import CaConfig
from mesh.rules.gateways.acme.orders import ISSUED_FOR
from mesh.rules.resources.document import document_of, entry_of
from mesh.rules.traffic.credentials import CredentialRef
from mesh.state.backups.kept_credentials import keep_credentials
from mesh.state.store import Store
from tests.support.agents.clusters import until, world
from tests.support.credentials.secrets import CHAIN, KEY_PEM
from tests.support.sidecars.managed_sidecars import proxy_of

pytestmark = pytest.mark.slow

SITE = "shop.example"


class Host:
    """Root on a joined host, who calls the servers directly: as its `agent`, or with the host's `token`."""

    def __init__(self, node, running, store):
        self.node, self.store, self.running = node, store, running
        self.agent = running.backend
        self.token = running.backend.on_behalf(running.cluster.host_token.secret)

    @property
    def names(self):
        return owned(owner_row(self.store.acl, self.node))

    async def claim(self, *names):
        return await self.token.ask(ClaimNamesCall(names=names))

    async def mint(self, name, kind=SIDECAR_KIND):
        return self.agent.on_behalf(await self.token.ask(GatewayTokenCall(GatewayScope(self.node, name, kind))))

    def registration(self, name, **fields):
        service = Service(**{"service_id": name, "service": name, "port": 80} | fields)
        return Register(Node(self.node, "127.0.0.1"), service, skip_node_update=True)

    async def run(self, name, **fields):
        await self.claim(name)
        token = await self.mint(name, fields.get("kind", SIDECAR_KIND))
        await token.apply(self.registration(name, **fields))
        return token

    def signing(self, name):
        uri = f"spiffe://{self.store.roots.cluster_id}.consul/ns/default/dc/dc1/svc/{name}"
        names = x509.SubjectAlternativeName([x509.UniformResourceIdentifier(uri)])
        request = x509.CertificateSigningRequestBuilder(x509.Name([])).add_extension(names, critical=True)
        signed = request.sign(ec.generate_private_key(ec.SECP256R1()), hashes.SHA256())
        return SignLeafCall(signed.public_bytes(serialization.Encoding.DER))


@asynccontextmanager
async def two_hosts():
    async with world(expect=1) as cluster:
        server = await cluster.start_server("s1", acl=Acl(enabled=True, default_policy="deny"))
        agents = [server, await cluster.start_client("good"), await cluster.start_client("evil")]
        await until(lambda: all(one.cluster.port.shown.is_certified for one in agents))
        await server.backend.ask(AgentTlsCall(RequireTls(required=True, force=True, host_tokens=True)))
        store = server.cluster.store
        await until(lambda: all(one.cluster.host_token.secret for one in agents) and len(store.catalog.nodes) == 3)
        await until(lambda: store.roots.rows)
        yield cluster, server, *(Host(name, cluster.agents[name], store) for name in ("good", "evil"))


def applying(*resources):
    reading = read_resources({"": "---\n".join(map(contents.as_file, resources)).encode()})
    assert not reading.faults
    return EntriesApply(tuple(one.entry for one in reading.accepted))


def site(host, service, gateway):
    return [*contents.site(host, service, 80, gateway), contents.certificate(host, "letsencrypt")]


async def test_a_revocation_covers_the_certificates_of_one_host_and_name_until_a_new_grant(monkeypatch):
    async with two_hosts() as (_, server, good, evil):

        async def leaf_of(host, name):
            await server.backend.ask(GrantNamesCall(node=host.node, names=(name,)))
            return await (await host.run(name)).ask(host.signing(name))

        def revoked(*leaves):
            epochs = epochs_of(revocations_of(good.store.roots.rows))
            return [is_revoked(pem_to_der(one.certificate_pem)[0], epochs) for one in leaves]

        kept, first = (await leaf_of(good, "web"), await leaf_of(evil, "db")), await leaf_of(evil, "web")
        through_another = good.agent.on_behalf(evil.running.cluster.host_token.secret)
        lost = first, await evil.agent.ask(evil.signing("web")), await through_another.ask(evil.signing("web"))
        await server.backend.ask(GrantNamesCall(node="evil", names=("web",), revokes=True))
        again = await leaf_of(evil, "web")
        assert revoked(*lost, *kept, again) == [True] * 3 + [False] * 3
        assert not (await server.backend.ask(AgentTlsCall(RevokeAgent(node="evil")))).revocation_gaps
        assert revoked(*kept, again) == [False, True, True]
        assert not revocations_of(revocations.without_expired(good.store.roots.rows, again.valid_before_s + 3600))
        monkeypatch.setattr(revocations, "REVOCATIONS_MAX", 2)
        with pytest.raises(Refused, match="certificates stay valid"):
            await server.backend.ask(GrantNamesCall(node="good", names=("web",), revokes=True))
        monkeypatch.setattr(revocations, "REVOCATIONS_MAX", 3)
        with pytest.raises(Refused, match="are revoked"):
            await server.backend.ask(GrantNamesCall(node="good", names=("web",), revokes=True))
        assert revoked(*kept) == [True, True]
        assert (
            "above the limit" in (await server.backend.ask(AgentTlsCall(RevokeAgent(node="good")))).revocation_gaps[0]
        )


def is_rejected(store, leaf):
    return is_revoked(pem_to_der(leaf.certificate_pem)[0], epochs_of(revocations_of(store.roots.rows)))


async def test_only_the_revocable_leaves_of_hosts_are_extended():
    async with two_hosts() as (_, server, host, _other):
        await server.backend.ask(ConfigureCaCall(CaConfig(settings={"OutageTolerance": "336h"})))
        await host.claim("stopped")
        gateway = await host.run("edge", kind="api-gateway", proxy=Proxy())
        leaves = [
            await host.token.sign_leaf(host.signing("stopped").csr_der),
            await gateway.sign_leaf(host.signing("edge").csr_der),
            await host.agent.sign_leaf(host.signing("edge").csr_der, with_dns_names=True),
            await server.backend.sign_leaf(host.signing("db").csr_der),
        ]
        assert [leaf.extension_s for leaf in leaves] == [14 * 86400] * 4
        request = replace(host.signing("web"), server="s1")
        for agent in ("*", "web-0123456789ab-k01234567"):
            assert not leaf_terms(host.store, "dc1", "web", request.said_by(Principal(agent=agent))).extends

        await server.backend.ask(AgentTlsCall(RevokeAgent(node="web-0123456789ab-k01234567")))
        await server.backend.ask(AgentTlsCall(RevokeAgent(node=host.node)))
        assert len(revocations_of(host.store.roots.rows)) == 1
        assert [is_rejected(host.store, leaf) for leaf in leaves] == [True, True, True, False]


async def test_a_server_that_loses_a_name_gets_no_certificate_until_a_new_grant():
    async with two_hosts() as (_, server, good, _other):
        own = Host("s1", server, good.store)
        leaf = await own.agent.ask(own.signing("db"))
        await server.backend.ask(GrantNamesCall(node="s1", names=("db",), revokes=True))
        assert is_rejected(own.store, leaf)
        with pytest.raises(Refused, match="does not have typo"):
            await server.backend.ask(GrantNamesCall(node="s1", names=("typo",), revokes=True))
        with pytest.raises(PermissionDenied, match="db was revoked from s1"):
            await own.mint("db")
        for backend in (own.agent, own.token):
            with pytest.raises(PermissionDenied, match="mesh service grant db=s1"):
                await backend.ask(own.signing("db"))
        await server.backend.ask(GrantNamesCall(node="s1", names=("db",)))
        assert not is_rejected(own.store, await own.agent.ask(own.signing("db")))


@pytest.mark.parametrize(("has_election", "expected"), [(False, ["signed"]), (True, ["signed", "unused"])])
async def test_a_name_gets_no_entry_if_it_certainly_never_had_a_certificate(has_election, expected):
    async with two_hosts() as (_, server, host, _other):
        await server.write(host.registration("signed"))
        await host.agent.ask(host.signing("signed"))  # before the host owns the name
        if has_election:
            server.cluster.leadership.update(server.cluster.leadership._current)
        for revokes in (False, True):
            await server.backend.ask(GrantNamesCall(node=host.node, names=("signed", "unused"), revokes=revokes))
        assert [entry.name for entry in revocations_of(host.store.roots.rows)] == expected


async def test_only_a_grant_gives_a_host_the_certificate_of_the_users_port():
    async with two_hosts() as (_, server, host, _other):

        async def has_name():
            leaf = await host.agent.ask(replace(host.signing("door"), with_dns_names=True))
            return b"mesh-forward" in pem_to_der(leaf.certificate_pem)[0]

        await server.backend.ask(GrantNamesCall(node=host.node, names=("*",)))
        await host.run("door", kind="mesh-gateway", proxy=Proxy(config={"accept_users": True}))
        with pytest.raises(PermissionDenied, match="mesh service grant /users=good"):
            await host.claim("/users")
        assert not await has_name()
        await server.backend.ask(GrantNamesCall(node=host.node, names=("/users",)))
        assert await has_name()
        pod = {"address": "10.9.0.1", "meta": {"external-source": "kubernetes"}}
        with pytest.raises(PermissionDenied, match="as that of a pod"):
            await host.run("web", kind=SIDECAR_KIND, proxy=Proxy("web"), **pod)


async def publish(host, name, service, gateway):
    await host.claim(f"https://{name}")
    token = await host.run(gateway, kind="api-gateway", proxy=Proxy())
    resources = (contents.gateway(gateway), *site(name, service, gateway), contents.secret(name, CHAIN, KEY_PEM))
    assert isinstance(await host.token.apply(applying(*resources)), Applied)
    key = await token.ask(PrivateKeyCall(CredentialRef("Secret", f"expose.{name}", "default"), host.node, gateway))
    assert "PRIVATE KEY" in key.body["spec"]["key"]
    return token


async def test_a_host_gets_no_key_token_or_calls_of_another_and_changes_none_of_its_rules():
    async with two_hosts() as (_, server, good, evil):
        await good.run("db")
        await good.token.apply(IntentionUpsert(Intention("web", "db")))
        await publish(good, SITE, "db", "edge")
        await server.write(IntentionUpsert(Intention("backup", "*")))
        own, own_gateway = await evil.run("own"), await publish(evil, "evil.example", "own", "front")
        assert await evil.agent.ask(evil.signing("own"))

        for name in ("db", "DB", "web", "backup", "edge", f"https://{SITE}", "/ns/prod/sa/own"):
            with pytest.raises(PermissionDenied, match=f"Run on a server: mesh service grant {name.lower()}=evil"):
                await evil.claim("free", name)
        assert "free" not in evil.names

        posing = {"kind": SIDECAR_KIND, "proxy": Proxy(destination_service_name="db")}
        listeners, route, redirect, certificate = site("evil.example", "db", "edge")
        commands = [
            evil.registration("db"),
            evil.registration("own", **posing),
            evil.registration("db", service_id="own"),
            evil.registration("db-sidecar-proxy"),
            evil.registration("edge", kind="api-gateway", proxy=Proxy()),
            Deregister("good", "db"),
            IntentionUpsert(Intention("own", "db")),
            IntentionUpsert(Intention("own", "*")),
            IntentionDelete("web", "db"),
            ConfigEntrySet(ConfigEntry("service-resolver", "db", {"Redirect": {"Service": "own"}})),
            AclSet(AclOwner(node="evil", claimed=("db",))),
            *map(applying, (contents.gateway("edge"), listeners, route, redirect, *site(SITE, "own", "front"))),
            applying(certificate | {"spec": certificate["spec"] | {"dnsNames": [SITE]}}),
            applying(certificate | {"spec": certificate["spec"] | {"secretName": f"expose.{SITE}"}}),
            applying(
                json.loads(
                    json.dumps(site("evil.example", "own", "front")[0]).replace(
                        '[{"name": "expose.evil.example', f'[{{"name": "expose.{SITE}'
                    )
                )
            ),
            applying(contents.secret(SITE, CHAIN, KEY_PEM)),
            EntriesApply(deleted=(("resource", f"HTTPRoute/default/expose.{SITE}"),)),
        ]
        calls = [
            *map(evil.signing, ("db", "web", "edge")),
            GatewayTokenCall(GatewayScope("evil", "db", SIDECAR_KIND)),
            GatewayTokenCall(GatewayScope("evil", "edge", "api-gateway")),
            GatewayTokenCall(GatewayScope("evil", "own", SIDECAR_KIND, "/ns/prod/sa/own")),
            GatewayTokenCall(GatewayScope("good", "own", SIDECAR_KIND)),
            PrivateKeyCall(CredentialRef("Secret", f"expose.{SITE}", "default"), "good", "edge"),
            GrantNamesCall(node="evil", names=("db",)),
            AdoptNamesCall(),
            AgentTlsCall(CreateJoinToken("client", 60.0, 1, services=("db",))),
        ]
        for backend in (evil.agent, evil.token, own, own_gateway):
            for command in commands:
                with pytest.raises(PermissionDenied):
                    await backend.apply(command)
            for call in calls:
                with pytest.raises(PermissionDenied):
                    await backend.ask(call)
            with pytest.raises((PermissionDenied, NotFound)):
                await backend.ask(PrivateKeyCall(CredentialRef("Secret", f"expose.{SITE}", "default"), "evil", "front"))
        for backend in (evil.agent, own, own_gateway):
            with pytest.raises(PermissionDenied, match="only a host's own token"):
                await backend.ask(ClaimNamesCall(names=("free",)))


async def test_a_server_needs_a_grant_only_for_the_names_of_other_hosts():
    async with two_hosts() as (_, server, good, _evil):
        own = Host("s1", server, good.store)
        await good.run("db")
        await server.write(IntentionUpsert(Intention("web", "db")))
        await server.write(Register(Node("vm", "192.0.2.1"), Service(service_id="old", service="old", port=80)))
        assert await own.claim("web") == ("web",)
        for name, reason in (("db", "it belongs to good"), ("old", "it is registered on vm")):
            with pytest.raises(PermissionDenied, match=reason):
                await own.claim(name)
        await own.token.ask(GrantNamesCall(node="s1", names=("db",)))
        await own.token.ask(GrantNamesCall(node="good", names=("web",)))
        assert (await own.claim("db", "web"), own.names) == ((), {"db", "web"})


async def test_a_host_claims_no_address_from_transparent_callers():
    async with two_hosts() as (_, server, good, evil):
        plain, direct = Proxy(destination_service_name="own"), {"TransparentProxy": {"DialedDirectly": True}}

        def sidecar(host=evil, proxy=plain, **fields):
            return host.registration("own-sidecar-proxy", kind=SIDECAR_KIND, proxy=proxy, **fields)

        own = await evil.run("own")
        assert isinstance(await own.apply(sidecar(address="192.0.2.1")), Applied)  # nobody dials it yet
        virtual = sidecar(tagged_addresses={"virtual": ServiceAddress("192.0.2.9", 80)})
        commands = [
            virtual,
            sidecar(good),
            sidecar(meta={"external-source": "kubernetes", NODE_PORT_KEY: "192.0.2.7:61000"}),
            sidecar(proxy=replace(plain, transparent_proxy=TransparentProxy(dialed_directly=True))),
            sidecar(proxy=replace(plain, config={WORKLOAD_PORTS: {"all": True}})),
            ConfigEntrySet(ConfigEntry("service-defaults", "own", direct)),
            ConfigEntrySet(
                ConfigEntry("service-defaults", "own", {"Destination": {"Addresses": ["192.0.2.9"], "Port": 443}})
            ),
        ]
        for backend in (evil.agent, evil.token, own):
            for command in commands:
                with pytest.raises(PermissionDenied):
                    await backend.apply(command)

        await server.write(virtual, ConfigEntrySet(ConfigEntry("proxy-defaults", "global", direct)))
        for backend in (evil.agent, evil.token, own):
            assert isinstance(await backend.apply(virtual), Applied)  # an operator's claim stays
            with pytest.raises(PermissionDenied):
                await backend.apply(sidecar(address="192.0.2.2"))
        assert isinstance(await own.apply(sidecar(address="127.0.0.1")), Applied)


async def test_a_host_that_callers_dial_directly_gets_a_used_address_only_if_it_responds_there():
    async with two_hosts() as (cluster, server, good, evil):
        direct = ConfigEntry("proxy-defaults", "global", {"TransparentProxy": {"DialedDirectly": True}})
        await server.write(ConfigEntrySet(direct), Register(Node("vm", "127.0.0.9")))
        nodes, gossip = good.store.catalog.nodes, server.cluster.gossip
        for backend in (evil.agent, evil.token):
            with pytest.raises(PermissionDenied, match="only the leader sets its address"):
                await backend.apply(Register(replace(nodes["evil"], address="127.0.0.9")))

        leader = CatalogReconciler(
            store=good.store,
            commit=server.write,
            members=tuple,
            datacenter="dc1",
            own_name="s1",
            responding=gossip.responding,
            reconnect=gossip.reconnect,
        )
        member = next(one for one in gossip.members() if one.name == "evil")
        await leader.reconcile(replace(member, address="127.0.0.9"))
        assert nodes["evil"].address == member.address

        await server.write(Register(replace(nodes["evil"], address="127.0.0.8")), Register(Node("vm", member.address)))
        await leader.reconcile(member)
        assert nodes["evil"].address == member.address
        await cluster.start_client("new")
        await until(lambda: "new" in nodes)


@pytest.mark.parametrize(
    ("name", "settings", "address", "may_move"),
    [
        ("direct", {}, "", False),
        ("api", {"transparent_proxy": TransparentProxy(dialed_directly=True)}, "", False),
        ("api", {"config": {WORKLOAD_PORTS: {"all": True}}}, "", False),
        ("direct", {}, "192.0.2.1", True),
        ("api", {}, "", True),
    ],
)
async def test_a_host_cannot_move_a_directly_dialed_service_that_it_does_not_own(name, settings, address, may_move):
    async with two_hosts() as (_, server, _, evil):
        node = evil.store.catalog.nodes["evil"]
        direct = ConfigEntry("service-defaults", "direct", {"TransparentProxy": {"DialedDirectly": True}})
        proxy = Proxy(destination_service_name=name, **settings)
        sidecar = Service("sidecar", "sidecar", kind=SIDECAR_KIND, address=address, port=21000, proxy=proxy)
        await server.write(ConfigEntrySet(direct), Register(node, sidecar))
        move = Register(replace(node, address="127.0.0.9"))
        if may_move:
            assert isinstance(await evil.token.apply(move), Applied)
        else:
            with pytest.raises(PermissionDenied, match="only the leader sets its address"):
                await evil.token.apply(move)


async def test_an_agent_cannot_make_another_owners_sidecar_follow_its_node():
    async with two_hosts() as (_, server, _, evil):

        def sidecar(address):
            proxy = Proxy(destination_service_name="direct")
            return evil.registration("direct", kind=SIDECAR_KIND, address=address, proxy=proxy)

        direct = ConfigEntry("service-defaults", "direct", {"TransparentProxy": {"DialedDirectly": True}})
        await server.write(ConfigEntrySet(direct), sidecar("192.0.2.1"))
        for earlier in (sidecar("192.0.2.1"), evil.registration("direct")):
            assert isinstance(await evil.agent.apply(earlier), Applied)
            for address in ("", evil.store.catalog.nodes["evil"].address):
                with pytest.raises(PermissionDenied):
                    await evil.agent.apply(sidecar(address))


async def test_tokens_from_the_shared_credential_work_only_for_the_names_of_their_hosts():
    async with two_hosts() as (_, server, good, evil):
        rules = [Rule(kind, "", is_prefix=True, level="write") for kind in ("service", "mesh")]
        policy = AclPolicy("policy", SHARED_POLICY, rules=(*rules, Rule("node", "", is_prefix=True, level="read")))
        await server.write(AclSet(policy), AclSet(AclToken("shared", "credential", grants=Grants(("policy",)))))
        good.token, evil.token = (host.agent.on_behalf("credential") for host in (good, evil))
        db, edge, stolen = await good.mint("db"), await good.mint("edge", "api-gateway"), await evil.mint("db")
        await db.apply(good.registration("db"))
        await edge.apply(good.registration("edge", kind="api-gateway", proxy=Proxy()))
        assert await stolen.ask(evil.signing("db"))

        await server.backend.ask(AdoptNamesCall(confines=True))
        await server.write(AclDelete("token", ("shared",)), AclDelete("policy", ("policy",)))
        with pytest.raises(PermissionDenied):
            await stolen.ask(evil.signing("db"))
        assert await db.ask(good.signing("db"))
        assert await edge.ask(good.signing("edge"))


async def test_the_list_of_owners_has_only_the_names_and_nodes_that_the_caller_may_read():
    async with two_hosts() as (_, server, _, _):
        rows = {"good": ("db", "web"), "evil": ("web",), FORMER: ("web-old",)}
        await server.write(*(AclSet(AclOwner(node=node, claimed=names)) for node, names in rows.items()))
        api = NameOwnersApi(server.backend, server.cluster.acl.authorizer, "s1")

        async def listed(*prefixes):
            authorizer = AclAuthorizer(Rule(kind, name, is_prefix=True, level="read") for kind, name in prefixes)
            response = await api._list(SimpleNamespace(authorizer=authorizer))
            return {row["Name"]: sorted(row["Nodes"]) for row in json.loads(response.body)}

        assert await listed(("node", "")) == {}
        assert await listed(("service", "web"), ("node", "good")) == {"web": ["good"], "web-old": []}
        assert await listed(("service", ""), ("node", "")) == {"db": ["good"], "web": ["evil", "good"], "web-old": []}


@pytest.mark.parametrize(("admitted", "is_named"), [([], True), (["other"], True), (["host1"], False)])
def test_revoking_a_host_with_no_recorded_join_token_names_those_that_it_may_have(admitted, is_named, capsys):
    remaining = [{"ID": "any", "Node": "*"}, {"ID": "narrow", "Node": "db-*"}]
    _print_possible_tokens([*remaining, {"ID": "used", "Node": "*", "Admitted": admitted}], "Host1")
    printed = capsys.readouterr().out
    assert ("mesh join-token revoke any" in printed) == is_named
    assert "narrow" not in printed


async def test_a_host_deletes_the_secret_that_was_issued_for_its_host_name():
    async with two_hosts() as (_, server, good, _):
        await good.claim(f"https://{SITE}")
        secret = document_of(applying(contents.secret(SITE, CHAIN, KEY_PEM)).written[0])
        issued = EntriesApply((entry_of(replace(secret, annotations={ISSUED_FOR: "digest"})),))
        with pytest.raises(PermissionDenied):
            await good.token.apply(issued)
        await server.write(issued)
        assert isinstance(await good.token.apply(EntriesApply(deleted=(("resource", secret.key),))), Applied)


async def test_one_of_two_concurrent_claims_wins():
    async with two_hosts() as (_, _, *hosts):
        denied = []

        async def claim(host):
            try:
                await host.claim("web")
            except PermissionDenied as error:
                denied.append(str(error))

        async with trio.open_nursery() as nursery:
            for host in hosts:
                nursery.start_soon(claim, host)
        (winner,) = (host.node for host in hosts if host.names)
        assert f"it belongs to {winner}" in denied[0]


async def test_a_grant_shares_a_name_and_revoking_it_ends_the_hosts_tokens_and_certificates():
    async with two_hosts() as (_, server, good, evil):
        await good.run("shop-db")
        with pytest.raises(Refused, match="no host 'typo'"):
            await server.backend.ask(GrantNamesCall(node="typo", names=("shop*",)))
        await server.backend.ask(GrantNamesCall(node="Evil", names=("shop*",)))
        token = await evil.run("shop-db")
        (minted,) = (row for _, row in evil.store.acl.of_kind("token") if row.gateway and row.gateway.node == "evil")
        with pytest.raises(Refused, match=r"revoke its grant shop\*"):
            await server.backend.ask(GrantNamesCall(node="evil", names=("shop-db",), revokes=True))
        await server.backend.ask(GrantNamesCall(node="evil", names=("shop*",), revokes=True))

        with pytest.raises(UnknownToken):
            await token.ask(evil.signing("shop-db"))
        await server.write(AclSet(minted))  # as after a restore
        for backend in (evil.agent, evil.token, token):
            with pytest.raises(PermissionDenied):
                await backend.ask(evil.signing("shop-db"))
            with pytest.raises(PermissionDenied):
                await backend.apply(evil.registration("shop-db"))
        assert await good.agent.ask(good.signing("shop-db"))


@pytest.mark.parametrize("how", ["revoked", "left"])
async def test_a_removed_hosts_names_go_to_no_other_host_even_under_its_node_name(how, tmp_path):
    async with two_hosts() as (cluster, server, good, evil):
        await good.claim("db")
        if how == "revoked":
            await server.backend.ask(AgentTlsCall(RevokeAgent(node="good")))
            await good.running.kill()
        else:
            await good.running.leave()
        await until(lambda: "good" not in good.store.catalog.nodes)
        del cluster.agents["good"]
        report = await server.backend.ask(
            AgentTlsCall(CreateJoinToken("client", 600.0, 1, "good", how == "revoked", ("web", "a*")))
        )
        config = AgentConfig(node_name="good", join_token=report.token, data_dir=str(tmp_path))
        await joined_by_token(config, Runtime())
        successor = await cluster.start_client("good", tmp_path)
        await until(lambda: successor.cluster.host_token.secret)
        assert good.names == {"web"}
        for host in (evil, Host("good", successor, good.store)):
            with pytest.raises(PermissionDenied, match="has belonged to a host before"):
                await host.claim("db")


async def test_adopting_grants_each_host_what_it_runs():
    async with two_hosts() as (_, server, good, evil):
        await server.write(
            good.registration("Web", meta={"namespace": "prod"}),
            good.registration("edge", kind="api-gateway", proxy=Proxy()),
            evil.registration("pod", meta={"external-source": "kubernetes"}),
            applying(contents.gateway("edge"), *site(SITE, "web", "edge"), *site("other.example", "web", "other")),
        )
        assert await server.backend.ask(AdoptNamesCall()) == {
            "good": ("/ns/prod/sa/web", "edge", f"https://{SITE}", "web")
        }
        assert isinstance(await good.token.apply(applying(*site(SITE, "web", "edge"))), Applied)


async def test_an_agent_registers_its_adopted_instances_again_and_no_others():
    async with two_hosts() as (_, server, good, other):
        direct = Proxy(destination_service_name="db", transparent_proxy=TransparentProxy(dialed_directly=True))
        had = good.registration("db"), good.registration("db-sidecar-proxy", kind=SIDECAR_KIND, proxy=direct)
        await server.write(*had)
        await server.backend.ask(AdoptNamesCall())
        await server.write(*(Deregister("good", one.service.service_id) for one in had))  # as the host's shutdown does
        await server.backend.ask(AdoptNamesCall())

        for agent, registration in (
            (good.agent, good.registration("web")),
            (good.agent, good.registration("web", service_id="db")),
            (good.agent, good.registration("db", service_id="db-2")),
            (good.agent, replace(had[1], service=replace(had[1].service, address="192.0.2.1"))),
            (good.agent.on_behalf(""), had[0]),
            (other.agent, had[0]),
            (other.agent, other.registration("db")),
        ):
            with pytest.raises(PermissionDenied):
                await agent.apply(registration)
        for registration in had:
            assert isinstance(await good.agent.apply(registration), Applied)

        await server.backend.ask(GrantNamesCall(node="good", names=("db",), revokes=True))
        for registration in had:
            with pytest.raises(PermissionDenied):
                await good.agent.apply(registration)


async def test_a_host_needs_consent_for_a_backend_and_a_grant_for_a_dns_issuer():
    async with two_hosts() as (_, server, good, evil):
        await good.run("api")
        await evil.run("web")
        await publish(evil, SITE, "web", "edge")
        with_api = applying(*contents.site(SITE, "web", 80, "edge", paths={"/api": ("api", 80)}))
        with pytest.raises(PermissionDenied, match="mesh intention create edge api"):
            await evil.token.apply(with_api)
        await good.token.apply(IntentionUpsert(Intention("edge", "api")))
        assert isinstance(await evil.token.apply(with_api), Applied)

        assert isinstance(await evil.token.apply(applying(contents.lets_encrypt("letsencrypt", ""))), Applied)
        with pytest.raises(PermissionDenied):
            await evil.token.apply(applying(contents.lets_encrypt("letsencrypt", "a@evil.example")))
        issuer = contents.lets_encrypt("dns", "")
        issuer["spec"]["acme"]["solvers"] = [{"dns01": {"rfc2136": {"nameserver": "127.0.0.1:53"}}}]
        await server.write(applying(issuer))
        with pytest.raises(PermissionDenied, match=f"mesh service grant https://{SITE}=evil"):
            await evil.token.apply(applying(contents.certificate(SITE, "dns")))
        await server.backend.ask(GrantNamesCall(node="evil", names=("https://*.example",)))
        assert isinstance(await evil.token.apply(applying(contents.certificate(SITE, "dns"))), Applied)


@pytest.mark.parametrize(
    ("is_reachable", "reason"), [(True, "in dc2, it belongs to far"), (False, "dc2 cannot confirm")]
)
async def test_a_name_must_be_free_in_every_datacenter(is_reachable, reason):
    here, there = Store(), Store()
    here.acl.apply(AclSet(AclToken("id", "secret", host=HostScope(node="near"))), 1, set())
    here.remotes.apply(RemoteClusterSet(RemoteCluster(Origin("dc2"))), 1, set())
    there.acl.apply(AclSet(AclOwner(node="far", claimed=("web",))), 1, set())

    def leader(store):
        return NameOwners(store, None, verify=trio.lowlevel.checkpoint, ask_remote=ask_remote, revoke=None)

    async def ask_remote(_datacenter, call):
        if not is_reachable:
            raise Unreachable("no route")
        return await leader(there).report_use(call)

    call = ClaimNamesCall(names=("web",), dry_run=True).said_by(Principal("secret"))
    with pytest.raises(PermissionDenied, match=reason):
        await leader(here).claim(call)
    if is_reachable:
        assert await leader(here).claim(replace(call, names=("db",))) == ("db",)


def test_a_restore_returns_no_name_that_a_host_has_lost():
    backup, current = Store(), Store()
    backup.acl.apply(AclSet(AclOwner(node="a", claimed=("db", "web"))), 1, set())
    current.acl.apply(AclSet(AclOwner(node="a", claimed=("web",))), 2, set())
    keep_credentials(backup, current, 3)
    assert owned(owner_row(backup.acl, "a")) == {"web"}


async def test_a_host_undoes_only_its_own_claims_that_left_nothing_behind():
    async with two_hosts() as (_, server, good, evil):
        await good.claim("other")
        await evil.claim("earlier")
        server.cluster.leadership.update(server.cluster.leadership._current)
        free, used = ("web", f"https://{SITE}"), ("signed", "running", "ruled", "minted", "earlier")
        await evil.claim(*free, *used)
        await evil.token.ask(evil.signing("signed"))
        await evil.token.apply(evil.registration("running"))
        await evil.token.apply(IntentionUpsert(Intention("*", "ruled", "allow")))
        await evil.mint("minted")

        assert await evil.token.ask(ReleaseNamesCall(names=(*free, *used, "other"))) == used
        assert await good.claim(*free) == free
        assert (evil.names, good.names) == ({*used}, {*free, "other"})
        with pytest.raises(PermissionDenied):
            await evil.agent.ask(ReleaseNamesCall(names=free))


async def test_the_error_for_another_project_advises_renaming_first():
    async with two_hosts() as (_, server, good, evil):

        async def claim(host, project):
            await host.token.ask(ClaimNamesCall(names=("a-b-c",), projects={"a-b-c": project}))

        await claim(good, "a")
        with pytest.raises(PermissionDenied, match=r"another name.*share the calls.*mesh service grant a-b-c=evil$"):
            await claim(evil, "a")
        with pytest.raises(PermissionDenied, match=r"Rename.*mesh service grant a-b-c=good -project a-b$"):
            await claim(good, "a-b")
        await server.backend.ask(GrantNamesCall(node="good", names=("a-b-c",), project="a-b"))
        await claim(good, "a-b")
        with pytest.raises(PermissionDenied, match="belongs to the project a-b"):
            await claim(good, "a")


async def test_the_leader_notes_only_an_address_at_which_the_host_responds():
    async with two_hosts() as (_, server, good, _):
        catalog, gossip = good.store.catalog, server.cluster.gossip
        unit = replace(proxy_of("api", local_service_port=80), meta={DISCOVERED_KEY: "80"})
        await server.write(Register(Node("false", "127.0.0.9"), unit), Register(catalog.nodes["good"], unit))
        member = next(member for member in gossip.members() if member.name == "good")
        members = member, replace(member, name="false", address="127.0.0.9")
        await CatalogReconciler(
            store=good.store,
            commit=server.write,
            members=lambda: members,
            datacenter="dc1",
            own_name="s1",
            responding=gossip.responding,
            reconnect=gossip.reconnect,
        ).prove_addresses()
        assert [name for name, node in catalog.nodes.items() if is_proven(node, catalog.checks_on(name))] == ["good"]
