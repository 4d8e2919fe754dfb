"""Whom a cluster admits without a join token or a certificate."""

import itertools

import pytest
from msgspec.structs import replace

from mesh.ca.admission import Candidate, JoinDecision, Policy, can_use, decide, place_of
from mesh.model.security.admissions import AdmissionEntry
from mesh.model.security.agent_tls import Admission, AgentTls
from mesh.state.tables.admissions import first_admissions

YES = "admitted"
WAITS, KEY, TOKEN = JoinDecision.NEEDS_APPROVAL, JoinDecision.NEEDS_KEY, JoinDecision.NEEDS_TOKEN
FIRST_HOUR, LATER = 3599.0, 3600.0
ROLES = ("client", "server")
ENTRIES = (
    *first_admissions(AgentTls(admission=Admission(open_until_s=LATER))).all(),
    *(AdmissionEntry(kind="host", role=role, node="new", pin="approved", expires_at_s=2 * LATER) for role in ROLES),
    *(AdmissionEntry(kind="host", role=role, node="Member", address="10.0.0.7") for role in ROLES),
    AdmissionEntry(kind="network", role="client", address="203.0.113.0/24"),
)
RETURNING = {"node": "member", "address": "10.0.0.7", "place": "private", "fills_vacancy": True}
REASONS = (
    {},
    {"place": "private"},
    {"place": "machine"},
    {"proves_key": True},
    {"node": "new", "pin": "approved"},
    RETURNING,
    {"address": "::ffff:203.0.113.9"},
)
OWN_KEY = Policy(key_source="operator")
# The verdicts for each of REASONS.
TABLE = [
    (Policy(), FIRST_HOUR, "client", (WAITS, YES, YES, YES, YES, YES, YES)),
    (Policy(), FIRST_HOUR, "server", (WAITS, WAITS, WAITS, WAITS, YES, YES, WAITS)),
    (Policy(), LATER, "client", (WAITS, WAITS, YES, YES, YES, YES, YES)),
    (Policy(), 2 * LATER, "client", (WAITS, WAITS, YES, YES, WAITS, YES, YES)),
    (Policy(is_key_exposed=True), LATER, "client", (WAITS, WAITS, YES, WAITS, YES, YES, YES)),
    (Policy(enforces_acls=True), LATER, "client", (WAITS, WAITS, YES, YES, YES, YES, YES)),
    (Policy(is_on_loopback=True), LATER, "server", (WAITS, WAITS, YES, WAITS, YES, YES, WAITS)),
    (Policy(is_on_loopback=True, enforces_acls=True), FIRST_HOUR, "server", (WAITS,) * 4 + (YES, WAITS, WAITS)),
    (Policy(is_open=True), LATER, "client", (YES,) * 7),
    (Policy(is_open=True), LATER, "server", (YES,) * 7),
    (OWN_KEY, FIRST_HOUR, "client", (WAITS, WAITS, WAITS, YES, YES, WAITS, WAITS)),
    (OWN_KEY, FIRST_HOUR, "server", (KEY, KEY, KEY, YES, KEY, KEY, KEY)),
    (replace(OWN_KEY, is_key_exposed=True), FIRST_HOUR, "server", (TOKEN,) * 7),
    (replace(OWN_KEY, is_open=True), FIRST_HOUR, "client", (KEY, KEY, KEY, YES, KEY, KEY, KEY)),
    (replace(OWN_KEY, is_restricted=True), FIRST_HOUR, "client", (KEY, KEY, KEY, YES, KEY, KEY, KEY)),
    (replace(OWN_KEY, token_roles=("server",)), FIRST_HOUR, "server", (TOKEN,) * 7),
    (Policy(is_restricted=True), FIRST_HOUR, "client", (TOKEN,) * 7),
    (Policy(is_restricted=True, certifies_clients=True), LATER, "client", (YES,) * 7),
    (Policy(is_restricted=True, certifies_clients=True), LATER, "server", (TOKEN,) * 7),
]
FLAGS = (False, True)
CANDIDATES = [
    Candidate(role=role, **{**reason, "proves_key": key})
    for role, reason, key in itertools.product(ROLES, REASONS, FLAGS)
]
POLICIES = [
    Policy(key_source=source, is_open=is_open, enforces_acls=acls, is_on_loopback=is_local)
    for source, is_open, acls, is_local in itertools.product(("none", "generated", "operator"), FLAGS, FLAGS, FLAGS)
]


def verdict(candidate, policy, now_s=FIRST_HOUR, entries=ENTRIES):
    result = decide(candidate, entries, policy, now_s)
    return YES if isinstance(result, AdmissionEntry) or result is JoinDecision.OPEN else result


@pytest.mark.parametrize(("policy", "now_s", "role", "verdicts"), TABLE)
def test_each_reason_admits_what_the_table_lists(policy, now_s, role, verdicts):
    assert tuple(verdict(Candidate(role=role, **reason), policy, now_s) for reason in REASONS) == verdicts


def test_no_shared_entry_readmits_a_revoked_host_and_none_replaces_a_required_token():
    shared = [entry for entry in ENTRIES if entry.node != "Member"]
    for candidate, policy in itertools.product(CANDIDATES, POLICIES):
        assert verdict(replace(candidate, is_revoked=True), policy, entries=shared) is JoinDecision.REVOKED
        assert verdict(candidate, replace(policy, token_roles=(candidate.role,))) is TOKEN
        has_operators_key = candidate.proves_key and policy.key_source == "operator"
        assert (verdict(candidate, replace(policy, is_restricted=True)) == YES) == has_operators_key


def test_without_entries_a_closed_cluster_admits_no_host():
    for candidate, policy in itertools.product(CANDIDATES, POLICIES):
        assert verdict(candidate, replace(policy, is_open=False), entries=()) != YES


@pytest.mark.parametrize(
    "change", [{"node": "other"}, {"address": "10.0.0.8"}, {"fills_vacancy": False}, {"place": "elsewhere"}]
)
def test_a_server_returns_only_under_its_name_from_its_private_address_and_to_a_vacancy(change):
    assert verdict(Candidate(role="server", **RETURNING | change), Policy()) is WAITS


def test_any_host_may_have_used_a_network_with_too_many_users_to_record():
    network = AdmissionEntry(kind="network", role="client", address="10.1.0.0/16", admitted=("*",))
    assert can_use(network, "behind-nat", "192.168.0.2", "private")


def test_a_clients_entry_admits_no_server():
    entries = [entry for entry in ENTRIES if entry.role == "client"]
    assert verdict(Candidate(role="server", **RETURNING), Policy(), entries=entries) is WAITS


@pytest.mark.parametrize(
    ("address", "place", "more"),
    [
        ("10.0.0.9", "private", set()),
        ("10.0.0.7", "private", {"host:member"}),
        ("203.0.113.9", "elsewhere", {"network:203.0.113.0/24"}),
        ("", "elsewhere", {"network:203.0.113.0/24"}),
        ("10.0.0.1", "machine", {"network:machine", "network:loopback"}),
    ],
)
def test_a_host_could_use_the_key_its_tokens_and_the_entries_for_its_address(address, place, more):
    tokens = [
        AdmissionEntry(kind="token", role="client", token_id=name, node=node, admitted=admitted)
        for name, node, admitted in (
            ("used", "*", ("web1",)),
            ("other", "*", ("db",)),
            ("many", "web*", ("*",)),
            ("dbs", "db*", ("*",)),
        )
    ]
    usable = {entry.entry_id for entry in (*ENTRIES, *tokens) if can_use(entry, "Web1", address, place)}
    assert usable == {"key:client", "key:server", "network:private", "used", "many", *more}


@pytest.mark.parametrize(
    ("place", "hosts"),
    [
        ("machine", ("127.0.0.9", "::1", "::ffff:127.0.0.1", "10.0.0.1", "::ffff:10.0.0.1")),
        ("private", ("10.0.0.2", "172.16.0.1", "192.168.1.1", "100.64.0.1", "fd00::1", "fe80::1%eth0")),
        ("elsewhere", ("1.2.3.4", "::ffff:1.2.3.4", "2600::1", "2001:0:102:304::1", "2002:102:304::1", "", "name")),
    ],
)
def test_an_address_is_classified_by_its_network(place, hosts):
    assert {place_of(host, {"10.0.0.1"}) for host in hosts} == {place}
