"""The leader's part in the CA, over the real replicated state."""

import pytest
import trio
from msgspec.structs import replace

from agent.server.ca.duties import ROOT_LOADING_S, CertificateAuthority
from agent.server.ca.revocations import revocation_gaps, revoke_certificates
from agent.system.runtime import Runtime
from mesh.ca.holders import REVOCATIONS_MAX, WHOLE_HOST, holder_of, revocations_of
from mesh.ca.leaf import OUTAGE_S, check_issued, create_csr, is_outdated, pem_to_der, renewal_window_s
from mesh.ca.svid import verify_chain
from mesh.errors import InvalidIdentity, LimitExceeded, NoLeader, OutcomeUnknown, Refused
from mesh.model.command import COMMAND_CODEC, AgentTlsSet, CaRootsSet, FormatsBegin, Rejected
from mesh.model.formats import LEVEL
from mesh.model.query import GetCaConfig, GetCaRoots, result_codec
from mesh.model.security.agent_tls import AgentTls
from mesh.model.security.ca import BACKDATE_S, LEAF_LIFETIME_S, CaConfig
from mesh.names import agent_spiffe_id, server_spiffe_id, service_spiffe_id
from mesh.proxy.workers.sync_status import NodeProxies, ProxySync
from mesh.state import queries
from mesh.state.fsm import Fsm
from mesh.state.store import Store
from tests.support.credentials.certificates import CA, CLUSTER_ID, KEY, NOW_S, TRUST_DOMAIN, key_pem, pem
from tests.support.credentials.company_ca import DAY_S, CompanyCa

WITHOUT_TOLERANCE = CaConfig(settings={"OutageTolerance": "0h"})


class WallClock(Runtime):
    """A wall clock that goes with Trio's."""

    def unix_time_s(self) -> float:
        return NOW_S + trio.current_time()


class Server:
    """A state with a log of its own, and the CA that works on it."""

    def __init__(self, **options) -> None:
        self.fsm = Fsm(Store())
        self.log: list[bytes] = []
        self.authority = self.new_authority(**options)

    def new_authority(self, **options) -> CertificateAuthority:
        return CertificateAuthority(
            state=self.fsm.store, apply=self.apply, runtime=WallClock(), datacenter="dc1", **options
        )

    async def apply(self, command):
        await trio.lowlevel.checkpoint()
        self.log.append(COMMAND_CODEC.encode(command))
        return self.fsm.apply(len(self.log), self.log[-1])

    def config(self):
        return queries.run(self.fsm.store, GetCaConfig()).value

    def roots(self):
        return queries.run(self.fsm.store, GetCaRoots()).value


def web_csr(server):
    return create_csr(KEY, service_spiffe_id(server.roots().trust_domain, "dc1", "web"))


async def store_as_unmarked(server):
    """Give the roots the form of stored data whose leaves have no marks."""
    table = server.fsm.store.roots
    roots = tuple(replace(root, unmarked_until_s=None, legacy_until_s=None) for root in table.rows)
    await server.apply(CaRootsSet(table.cluster_id, roots, cas_index=table.changed_at))


async def test_first_leader_makes_the_root_and_the_next_one_keeps_it():
    server = Server()
    await server.authority.ensure_root()
    first = server.roots()
    assert first.roots[0].active
    assert first.trust_domain == f"{first.roots[0].external_trust_domain}.consul"
    await server.authority.ensure_root()
    await server.new_authority().ensure_root()
    assert server.roots() == first
    assert len(server.log) == 1


async def test_two_concurrent_leaders_agree_on_one_root():
    server = Server()
    async with trio.open_nursery() as nursery:
        for _ in range(2):
            nursery.start_soon(server.new_authority().ensure_root)
    assert len(server.log) == 2
    assert len(server.roots().roots) == 1
    await server.authority.sign(web_csr(server))


async def test_preset_cluster_id_names_the_trust_domain():
    server = Server(cluster_id=CLUSTER_ID)
    await server.authority.ensure_root()
    assert server.roots().trust_domain == TRUST_DOMAIN


async def test_failure_to_write_the_root_reaches_the_caller(autojump_clock):
    async def lose(command):
        raise OutcomeUnknown("leadership lost")

    async def reject(command):
        return Rejected(7, "no")

    for apply, error in ((lose, OutcomeUnknown), (reject, Refused)):
        lost = CertificateAuthority(state=Store(), apply=apply, runtime=WallClock(), datacenter="dc1")
        with pytest.raises(error):
            await lost.ensure_root()
        with pytest.raises(NoLeader):
            await lost.sign(b"")


async def test_a_signed_leaf_is_valid_for_72_hours_under_the_root(autojump_clock):
    server = Server()
    await server.authority.ensure_root()
    issued = await server.authority.sign(web_csr(server))
    identity = service_spiffe_id(server.roots().trust_domain, "dc1", "web")
    pem = server.roots().roots[0].root_cert_pem
    check_issued(issued, KEY, identity=identity, roots_pem=[pem], now_s=NOW_S)
    assert issued.valid_before_s - issued.valid_after_s == LEAF_LIFETIME_S + BACKDATE_S
    serials = {(await server.authority.sign(web_csr(server))).serial_number for _ in range(5)}
    assert len(serials) == 5


async def test_a_server_identity_another_datacenter_and_garbage_are_rejected(autojump_clock):
    server = Server()
    await server.authority.ensure_root()
    domain = server.roots().trust_domain
    await server.authority.sign(create_csr(KEY, agent_spiffe_id(domain, "dc1", "node")))
    for identity in (
        service_spiffe_id(domain, "dc2", "web"),
        service_spiffe_id("other.consul", "dc1", "web"),
        server_spiffe_id(domain, "dc1"),
    ):
        with pytest.raises(Refused):
            await server.authority.sign(create_csr(KEY, identity))
    with pytest.raises(Refused):
        await server.authority.sign(b"\x30\x03abc")


async def test_signing_is_limited_to_200_requests_a_second(autojump_clock):
    server = Server()
    await server.authority.ensure_root()
    request = web_csr(server)
    signed_at, turned_away = [], []

    async def ask():
        try:
            await server.authority.sign(request)
            signed_at.append(trio.current_time())
        except LimitExceeded:
            turned_away.append(trio.current_time())

    started = trio.current_time()
    async with trio.open_nursery() as nursery:
        for _ in range(200):
            nursery.start_soon(ask)
    assert len(signed_at) + len(turned_away) == 200
    assert len(signed_at) in (100, 101)  # one at once, then one each 5 ms for half a second
    assert max(signed_at) - started <= 0.5 + 1e-6
    await server.authority.sign(request)


def leads_to(issued, roots):
    """Whether who knows these roots only takes the leaf."""
    try:
        verify_chain(
            pem_to_der(issued.certificate_pem), [der for root in roots for der in pem_to_der(root.root_cert_pem)],
            now_s=NOW_S + trio.current_time(),
        )  # fmt: skip
    except InvalidIdentity:
        return False
    return True


async def test_another_key_type_rotates_the_root_and_old_and_new_leaves_are_trusted_by_all(autojump_clock):
    server = Server()
    await server.authority.ensure_root()
    former, early = server.roots().roots, await server.authority.sign(web_csr(server))
    wanted = CaConfig(settings={"PrivateKeyType": "rsa", "PrivateKeyBits": 2048})
    await server.authority.configure(wanted)
    old, new = server.roots().roots
    assert (old.root_id, old.active, old.rotated_out_s) == (former[0].root_id, False, NOW_S + trio.current_time())
    assert (new.active, new.private_key_type, new.private_key_bits) == (True, "rsa", 2048)
    late = await server.authority.sign(web_csr(server))
    assert late.root_id == new.root_id
    assert leads_to(early, (old, new))
    assert leads_to(late, (old,))
    assert leads_to(late, (new,))
    entries = len(server.log)
    await server.authority.configure(wanted)  # as scripts do, each time they run
    assert len(server.log) == entries


async def test_changing_the_leaf_ttl_keeps_the_root(autojump_clock):
    server = Server()
    await server.authority.ensure_root()
    shown = server.config()
    assert shown.settings == {"LeafCertTTL": "72h", "IntermediateCertTTL": "8760h", "RootCertTTL": "87600h"}
    await server.authority.configure(replace(shown, settings=shown.settings | WITHOUT_TOLERANCE.settings))
    index, root, shown = server.fsm.store.roots.index, server.roots().roots[0], server.config()
    await server.authority.configure(replace(shown, settings=shown.settings | {"LeafCertTTL": "2h"}))
    issued = await server.authority.sign(web_csr(server))
    assert issued.valid_before_s - issued.valid_after_s == 2 * 3600 + BACKDATE_S
    assert (server.roots().roots[0], server.fsm.store.roots.index) == (root, index)
    with pytest.raises(Refused, match="ModifyIndex did not match existing"):
        await server.authority.configure(replace(shown, settings={"LeafCertTTL": "3h"}))
    for settings, provider, text in (
        ({"LeafCertTTL": "1m"}, "consul", "error configuring provider: leaf cert TTL must be"),
        ({"PrivateKey": "SECRET"}, "consul", "error configuring provider: the PrivateKey is not a PEM key"),
        ({}, "vault", 'could not initialize provider: unknown CA provider "vault"'),
    ):
        with pytest.raises(Refused, match=text):
            await server.authority.configure(CaConfig(provider=provider, settings=settings))
    assert server.config().settings["LeafCertTTL"] == "2h"


async def test_an_operators_root_is_imported_shown_without_its_key_and_replaced(autojump_clock):
    server = Server(cluster_id=CLUSTER_ID)
    await server.authority.ensure_root()
    own = {"PrivateKey": key_pem(KEY), "RootCert": pem(CA.build())}
    await server.authority.configure(CaConfig(settings=own))
    assert server.roots().roots[-1].root_cert_pem == own["RootCert"]
    shown = server.config()
    assert shown.settings == own | {"PrivateKey": "hidden"}
    for again in (shown.settings, own):
        await server.authority.configure(CaConfig(settings=again | {"LeafCertTTL": "5h"}))
    assert len(server.roots().roots) == 2
    assert leads_to(await server.authority.sign(web_csr(server)), server.roots().roots[-1:])
    renewed = {"PrivateKey": "hidden", "RootCert": pem(CA.change(not_after_s=NOW_S + 20 * 365 * 86400).build())}
    await server.authority.configure(CaConfig(settings=renewed))
    assert server.roots().roots[-1].root_cert_pem == renewed["RootCert"]
    issued = await server.authority.sign(web_csr(server))
    assert all(leads_to(issued, [root]) for root in server.roots().roots)
    await server.authority.configure(CaConfig(settings={}))
    assert [root.active for root in server.roots().roots] == [False, False, False, True]
    secrets = [root.private_key_pem for root in server.fsm.store.roots.rows]
    assert [bool(secret) for secret in secrets] == [False, False, False, True]


async def test_a_new_cluster_begins_with_the_configured_root_and_its_trust_domain():
    own = {"PrivateKey": key_pem(KEY), "RootCert": pem(CA.build()), "LeafCertTTL": "1h"}
    server = Server(first_config=CaConfig(settings=own))
    await server.authority.ensure_root()
    assert server.roots().trust_domain == TRUST_DOMAIN
    assert server.config().settings == own | {"PrivateKey": "hidden"}
    assert (await server.authority.sign(web_csr(server))).valid_before_s == NOW_S + trio.current_time() // 1 + 3600


@pytest.mark.parametrize("committed", [False, True])
async def test_a_rotation_is_atomic_when_its_leader_dies_and_can_be_repeated(committed):
    server = Server()
    await server.authority.ensure_root()

    async def die(command):
        if committed:
            await server.apply(command)
        raise OutcomeUnknown("leadership lost")

    dying = CertificateAuthority(state=server.fsm.store, apply=die, runtime=WallClock(), datacenter="dc1")
    wanted = CaConfig(settings={"PrivateKeyBits": 384})
    with pytest.raises(OutcomeUnknown):
        await dying.configure(wanted)
    assert len(server.roots().roots) == (2 if committed else 1)
    successor = server.new_authority()
    await successor.ensure_root()
    await successor.configure(wanted)
    old, new = server.roots().roots
    assert leads_to(await successor.sign(web_csr(server)), (old,))
    assert new.private_key_bits == 384


async def test_a_root_whose_key_took_long_to_make_does_not_replace_what_another_leader_has_set():
    server = Server()
    await server.authority.ensure_root()

    async def ask_for_rsa():
        with pytest.raises(Refused, match="the roots were modified concurrently"):
            await server.authority.configure(CaConfig(settings={"PrivateKeyType": "rsa", "PrivateKeyBits": 2048}))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(ask_for_rsa)
        nursery.start_soon(server.new_authority().configure, CaConfig(settings={"PrivateKeyBits": 384}))
    assert [root.private_key_bits for root in server.roots().roots] == [256, 384]


async def test_old_roots_are_removed_after_two_leaf_lifetimes_and_an_ageing_root_is_replaced(autojump_clock, nursery):
    hours = {"LeafCertTTL": "10h", "IntermediateCertTTL": "30h", "RootCertTTL": "100h"}
    server = Server(first_config=CaConfig(settings=hours))
    await server.authority.ensure_root()
    first = server.roots().roots[0]
    await server.authority.configure(CaConfig(settings=hours | {"PrivateKeyBits": 521}))
    nursery.start_soon(server.authority.tend)
    await trio.sleep(20 * 3600 - 1)
    assert len(server.roots().roots) == 2
    await trio.sleep(2 * 3600)
    (second,) = server.roots().roots
    assert second.root_id != first.root_id
    await trio.sleep(60 * 3600)
    former, third = server.roots().roots  # the second has less than two lives of a leaf left
    assert (former.root_id, third.private_key_bits) == (second.root_id, 521)
    assert leads_to(await server.authority.sign(web_csr(server)), (second,))


async def test_no_read_returns_the_private_key():
    server = Server()
    await server.authority.ensure_root()
    key = server.fsm.store.signing_root().private_key_pem
    secret = key.splitlines()[1].encode()
    response = result_codec(GetCaRoots()).encode(server.roots())
    assert secret not in response
    assert b"PRIVATE" not in response
    assert secret.decode() not in repr(COMMAND_CODEC.decode(server.log[0]))
    assert secret.decode() not in repr(server.fsm.store.signing_root())


# -- an external CA, and retiring old roots


def proxies_with(trusted, signed_by):
    """Return a cluster's report about one proxy. The arguments are functions that return roots."""

    async def report():
        ids = [tuple(root.root_id for root in roots()) for roots in (trusted, signed_by)]
        proxy = ProxySync("p", "web", "connect-proxy", "synced", trusted_roots=ids[0], leaf_roots=ids[1])
        return [NodeProxies("n1", (proxy,))]

    return report


async def under_company(**signing):
    server = Server()
    await server.authority.ensure_root()
    chain = CompanyCa(WallClock().unix_time_s()).sign(
        await server.authority.request_intermediate("", replaces=False), **signing
    )
    assert not await server.authority.import_intermediate(chain, None)
    return server


async def test_an_import_waits_for_no_proxy_once_the_intermediate_has_expired(autojump_clock):
    server, company = Server(), CompanyCa(WallClock().unix_time_s())
    await server.authority.ensure_root()
    chain = company.sign(await server.authority.request_intermediate("CN=Mesh", replaces=False))
    await server.authority.import_intermediate(chain, None)
    expired = server.fsm.store.signing_root()
    await trio.sleep(expired.not_after_s - WallClock().unix_time_s() + 1)

    company = CompanyCa(WallClock().unix_time_s())
    chain = company.sign(await server.authority.request_intermediate("CN=Mesh", replaces=False))
    assert await server.authority.import_intermediate(chain, proxies_with(tuple, tuple)) == {}
    assert (await server.authority.sign(web_csr(server))).root_id != expired.root_id


async def test_an_imported_certificate_signs_only_when_all_proxies_trust_its_key(autojump_clock):
    server, company = Server(), CompanyCa(WallClock().unix_time_s())
    await server.authority.ensure_root()
    first = server.roots()
    with pytest.raises(Refused, match="no signing request"):
        await server.authority.import_intermediate(company.chain_pem, None)
    discarded = company.sign(await server.authority.request_intermediate("CN=Mesh", replaces=False))
    with pytest.raises(Refused, match="-replace"):
        await server.authority.request_intermediate("", replaces=False)
    chain = company.sign(await server.authority.request_intermediate("CN=Mesh", replaces=True))
    with pytest.raises(Refused, match="latest request"):
        await server.authority.import_intermediate(discarded, None)

    assert "n1" in await server.authority.import_intermediate(chain, proxies_with(lambda: first.roots, tuple))
    assert (await server.authority.sign(web_csr(server))).root_id == first.active_root_id
    assert [root.private_key_pem for root in server.roots().roots] == ["", ""]

    next_leader, current = server.new_authority(), proxies_with(lambda: server.roots().roots, tuple)
    assert "still be loading" in (await next_leader.import_intermediate(chain, current))["n1"]
    await trio.sleep(ROOT_LOADING_S)
    assert (
        "not received" in (await next_leader.import_intermediate(chain, proxies_with(lambda: first.roots, tuple)))["n1"]
    )
    for _ in range(2):
        assert not await next_leader.import_intermediate(chain, current)
    leaf = await next_leader.sign(web_csr(server))
    verify_chain(pem_to_der(leaf.certificate_pem), pem_to_der(company.chain_pem), now_s=WallClock().unix_time_s())
    assert [root.active for root in server.roots().roots] == [False, True]


async def test_a_renewal_that_would_change_nothing_is_rejected():
    server, company = Server(), CompanyCa(WallClock().unix_time_s())
    await server.authority.ensure_root()
    issuing = company.below("Issuing", days=20)
    chain = issuing.sign(await server.authority.request_intermediate("", replaces=False))
    await server.authority.import_intermediate(chain, None)
    with_renewed_issuer = chain.replace(issuing.chain_pem, company.below("Issuing", key=issuing.key).chain_pem)
    with pytest.raises(Refused, match="no signing request"):
        await server.authority.import_intermediate(with_renewed_issuer, None)
    await server.authority.request_intermediate("", replaces=False)
    with pytest.raises(Refused, match="latest request"):
        await server.authority.import_intermediate(chain, None)


async def test_the_ca_leaves_the_company_root_only_on_request():
    server = await under_company()
    active = server.roots().active_root_id
    await server.authority.configure(replace(server.config(), settings={"PrivateKeyBits": 384}))
    with pytest.raises(Refused, match="ca csr"):
        await server.authority.renew()
    assert server.roots().active_root_id == active
    await server.authority.renew(self_signed=True)
    chain = pem_to_der((await server.authority.sign(web_csr(server))).certificate_pem)
    assert len(chain) == 2
    verify_chain(chain, pem_to_der(server.roots().roots[1].root_cert_pem), now_s=WallClock().unix_time_s())


async def test_the_leader_warns_before_the_intermediate_expires_and_does_not_replace_it(autojump_clock, caplog):
    server = await under_company(days=14 + 33)
    active = server.roots().active_root_id
    with trio.move_on_after(2 * DAY_S):
        await server.authority.tend()
    assert "expires" not in caplog.text
    with trio.move_on_after(30 * DAY_S):
        await server.authority.tend()
    assert "intermediate certificate expires in 44 days" in caplog.text
    assert [(root.root_id, len(root.issuer_chain_pem)) for root in server.roots().roots] == [(active, 1)]


async def test_old_roots_are_retired_once_no_proxy_has_a_certificate_from_them():
    server = Server()
    await server.authority.ensure_root()
    await server.authority.renew()
    old, new = both = server.roots().roots
    assert "n1" in await server.authority.retire_old_roots(proxies_with(lambda: both, lambda: [old]))
    assert server.roots().roots == both
    for _ in range(2):
        assert (
            "still trusts" in (await server.authority.retire_old_roots(proxies_with(lambda: both, lambda: [new])))["n1"]
        )
        assert [(root.root_id, root.intermediate_certs_pem) for root in server.roots().roots] == [(new.root_id, ())]
    assert not await server.authority.retire_old_roots(proxies_with(lambda: [new], lambda: [new]))


async def test_no_root_is_retired_while_a_compromised_node_has_certificates_from_the_active_one():
    server = await under_company()
    before, key = server.roots(), server.fsm.store.signing_root().signing_key_id
    await server.apply(AgentTlsSet(AgentTls(compromised={"h3": key}), cas_index=0))
    with pytest.raises(Refused, match=r"node h3 .*ca import"):
        await server.authority.retire_old_roots(None)
    assert server.roots() == before
    await server.authority.renew(self_signed=True)
    assert not await server.authority.retire_old_roots(None)
    assert len(server.roots().roots) == 1


@pytest.mark.parametrize(
    ("has_unmarked_leaves", "count", "gap"),
    [(True, 1, "without revocation marks"), (False, REVOCATIONS_MAX + 1, "above the limit")],
)
async def test_an_incomplete_revocation_is_reported_until_its_certificates_expire_or_their_root_is_retired(
    autojump_clock, has_unmarked_leaves, count, gap
):
    server = Server(first_config=WITHOUT_TOLERANCE)
    store = server.fsm.store

    def gaps(after_s=0.0):
        return [gap in text for text in revocation_gaps(store.roots.rows, NOW_S + after_s)]

    async def revoke(count):
        await revoke_certificates(store, server.apply, "dc1", lambda: NOW_S, "host", [f"s{n}" for n in range(count)])

    await server.authority.ensure_root()
    if has_unmarked_leaves:
        await store_as_unmarked(server)
    assert not gaps()
    await revoke(count)
    await server.authority.renew()
    assert (gaps(), gaps(LEAF_LIFETIME_S - 1), gaps(LEAF_LIFETIME_S + 61)) == ([True], [True], [])
    await server.authority.retire_old_roots(None)
    await revoke(REVOCATIONS_MAX)
    assert not gaps()


async def current_server(**settings):
    server = Server(first_config=CaConfig(settings=settings))
    await server.apply(FormatsBegin(LEVEL))
    await server.authority.ensure_root()
    return server


async def tolerate(server, duration):
    await server.authority.configure(CaConfig(settings={"OutageTolerance": duration}))


async def revoke_names(server, *names, node="host"):
    return await revoke_certificates(server.fsm.store, server.apply, "dc1", WallClock().unix_time_s, node, names)


async def tend_for(server, days):
    with trio.move_on_after(days * DAY_S):
        await server.authority.tend()


@pytest.mark.parametrize(("days", "leaf_ttl"), [(14, "72h"), (30, "72h"), (365, "72h"), (14, "1h")])
async def test_an_extended_leaf_is_renewed_as_often_and_always_outlasts_the_outage(autojump_clock, days, leaf_ttl):
    server = await current_server(OutageTolerance=f"{days * 24}h", LeafCertTTL=leaf_ttl)
    short, extended = [await server.authority.sign(web_csr(server), extends=extends) for extends in (False, True)]
    assert renewal_window_s(extended, OUTAGE_S) == renewal_window_s(short, OUTAGE_S)
    assert extended.valid_before_s - renewal_window_s(extended, OUTAGE_S)[1] > days * DAY_S
    assert extended.valid_before_s - short.valid_before_s == days * DAY_S


async def test_each_change_of_the_tolerance_outdates_leaves_and_omitting_it_changes_nothing(autojump_clock):
    server = await current_server()
    for duration in ("48h", "336h", "720h", "24h", "0h"):
        leaf = await server.authority.sign(web_csr(server))
        await server.authority.configure(CaConfig())
        assert not is_outdated(leaf, server.roots())
        await tolerate(server, duration)
        assert is_outdated(leaf, server.roots())


async def extension_days(server):
    return (await server.authority.sign(web_csr(server), extends=True)).extension_s / DAY_S


@pytest.mark.parametrize(
    ("settings", "days"),
    [
        (CaConfig().settings, 14),
        ({"OutageTolerance": "0h"}, 0),
        ({"OutageTolerance": "48h"}, 2),
        ({"LeafCertTTL": "24h"}, 0),
        ({"RootCertTTL": "720h", "IntermediateCertTTL": "720h"}, 0),
    ],
)
async def test_new_and_upgraded_clusters_tolerate_14_days_unless_the_operator_has_set_a_lifetime(
    autojump_clock, settings, days
):
    assert await extension_days(await current_server(**settings)) == days

    upgraded = Server(first_config=CaConfig(settings=settings))
    await upgraded.authority.ensure_root()
    table = upgraded.fsm.store.roots
    if "OutageTolerance" not in settings:
        earlier = replace(table.rows[0], outage_s=0.0, leaf_s_max=table.rows[0].leaf_s_max - table.rows[0].outage_s)
        await upgraded.apply(CaRootsSet(table.cluster_id, (earlier,), cas_index=table.changed_at))
    await upgraded.apply(FormatsBegin(LEVEL))
    await tend_for(upgraded, 1)
    assert await extension_days(upgraded) == days
    assert upgraded.roots().roots[0].leaf_s_max > days * DAY_S
    assert upgraded.config().settings == settings


async def test_a_later_leaf_lifetime_replaces_the_default_tolerance(autojump_clock):
    server = await current_server()
    await server.authority.configure(CaConfig(settings={"LeafCertTTL": "1h"}))
    assert await extension_days(server) == 0


async def test_the_default_tolerance_rejects_no_root_that_expires_sooner(autojump_clock):
    certificate = CA.change(not_after_s=NOW_S + 7 * DAY_S).build()
    server = await current_server(RootCert=pem(certificate), PrivateKey=key_pem(KEY))
    assert 3 < await extension_days(server) <= 4


@pytest.mark.parametrize("duration", ["-1h", "8761h", 14, float("nan"), "soon"])
async def test_an_invalid_tolerance_is_rejected(duration):
    with pytest.raises(Refused, match="OutageTolerance"):
        await tolerate(await current_server(), duration)


async def test_a_revocation_is_short_again_only_after_the_longer_leaves_have_expired(autojump_clock):
    server = await current_server(OutageTolerance="336h")
    await tolerate(server, "0h")
    for days, expected_days in ((16.9, 17), (0.3, 3)):
        await tend_for(server, days)
        await revoke_names(server, "web")
        (entry,) = revocations_of(server.roots().roots)
        assert round((entry.until_s - WallClock().unix_time_s()) / DAY_S) == expected_days


async def test_a_replaced_root_and_a_revocation_last_as_long_as_their_leaves(autojump_clock):
    server = await current_server(OutageTolerance="336h")
    leaf = await server.authority.sign(web_csr(server), extends=True)
    await tolerate(server, "0h")
    await server.authority.renew()
    await revoke_names(server, "web")  # stored with a root that is removed after six days
    await server.authority.renew()
    await tend_for(server, 17)
    assert [root.root_id for root in server.roots().roots if not root.active] == [leaf.root_id]
    assert revocations_of(server.roots().roots)


async def test_a_root_is_replaced_before_it_would_shorten_a_leaf(autojump_clock):
    server = await current_server(OutageTolerance="336h", RootCertTTL="1440h", IntermediateCertTTL="1440h")
    await trio.sleep(38 * DAY_S)
    for _ in range(8):
        await tend_for(server, 1)
        assert (await server.authority.sign(web_csr(server), extends=True)).extension_s == 14 * DAY_S
    assert len(server.roots().roots) == 2


async def test_the_tolerance_cannot_be_raised_beyond_the_expiry_of_the_root(autojump_clock):
    server = await current_server()
    await trio.sleep(server.roots().roots[0].not_after_s - NOW_S - 20 * DAY_S)
    await tolerate(server, "336h")
    with pytest.raises(Refused, match="too soon"):
        await tolerate(server, "720h")


async def test_a_host_needs_entries_for_its_names_only_until_the_leaves_with_legacy_marks_expire(autojump_clock):
    server = Server(first_config=WITHOUT_TOLERANCE)
    await server.authority.ensure_root()
    await store_as_unmarked(server)
    await tolerate(server, "720h")
    await revoke_names(server, WHOLE_HOST, "web", node="early")
    await tend_for(server, 3.1)
    await revoke_names(server, WHOLE_HOST, "web", node="late")
    entries = revocations_of(server.roots().roots)
    assert [entry.name for entry in entries] == [WHOLE_HOST, "web", WHOLE_HOST]
    assert entries[1].holder == holder_of("dc1", "early", "web")


async def test_a_full_list_keeps_what_fits_and_a_hosts_entry_replaces_those_of_its_names():
    server = await current_server()
    await revoke_names(server, "web", node="other")
    assert "limit" in await revoke_names(server, *map(str, range(REVOCATIONS_MAX)))
    assert len(revocations_of(server.roots().roots)) == REVOCATIONS_MAX
    assert not await revoke_names(server, WHOLE_HOST)
    assert [entry.name for entry in revocations_of(server.roots().roots)] == ["web", WHOLE_HOST]
