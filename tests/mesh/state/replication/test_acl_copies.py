"""Policies, roles and tokens of one datacenter in the state of another."""

from contextlib import suppress

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from mesh.acl.granted import rules_of
from mesh.errors import Refused
from mesh.model.command import AclBootstrap, AclDelete, AclSet, Change
from mesh.model.security.acl import (
    ANONYMOUS_ACCESSOR,
    ANONYMOUS_SECRET,
    AclAuthMethod,
    AclPolicy,
    AclRole,
    AclSource,
    AclToken,
    Grants,
    Rule,
)
from mesh.state import snapshot
from mesh.state.replication import acl_copies
from mesh.state.replication.acl_copies import Copying, RecentChanges, must_forward_write, next_updates
from mesh.state.store import Store
from mesh.state.tables.acl import AclTable

IDS = ("1", "2", "3", "4", "5")
ids = st.sampled_from(IDS)
names = st.sampled_from(("ops", "dev", "web", "db"))


def secret(name: str) -> str:
    return f"{name.encode().hex():0>8}-0000-4000-8000-000000000000"


def policy(policy_id: str, level: str = "read", name: str = "") -> AclPolicy:
    return AclPolicy(policy_id, name or policy_id, rules=(Rule("key", policy_id, is_prefix=False, level=level),))


rows = st.one_of(
    st.builds(policy, ids, st.sampled_from(("read", "write")), names),
    st.builds(AclRole, role_id=ids, name=names, grants=st.builds(Grants, st.tuples(ids))),
    st.builds(
        AclToken,
        accessor=ids,
        secret=ids.map(secret),
        grants=st.builds(Grants, st.tuples(ids)),
        roles=st.tuples(ids),
        is_local=st.booleans(),
    ),
)
deletions = st.builds(AclDelete, st.sampled_from(("policy", "role", "token")), st.lists(ids, max_size=3).map(tuple))
steps = st.lists(
    st.tuples(st.sampled_from(("there", "there", "here", "follow", "follow", "restart")), rows.map(AclSet) | deletions),
    max_size=60,
)


class Datacenter:
    """Its state, and an index that goes up."""

    def __init__(self, cluster_id: str) -> None:
        self.store = Store()
        self.store.roots.cluster_id = cluster_id
        self.index = 10

    @property
    def table(self) -> AclTable:
        return self.store.acl

    def write(self, *commands: Change) -> None:
        for command in commands:
            self.index += 1
            with suppress(Refused):
                self.store.apply(self.index, command, set())

    def restart(self) -> None:
        """As from a snapshot."""
        self.store = snapshot.restore_store(snapshot.capture(self.store)())

    def authorizer(self, token_secret: str) -> set[Rule] | None:
        token = self.table.token_of(token_secret)
        return None if token is None else set(rules_of(token, self.table, "any"))


def follow_once(copying: Copying, here: Datacenter, there: Datacenter) -> int | None:
    """Takes over one page. Returns how many rows were told; None: there is nothing new."""
    table, now = there.table, AclSource(there.store.cluster_id, there.table.index)
    told = next_updates(table.rows, table.recent, now, here.table.source, copying.after)
    if told is None:
        return None
    here.write(copying.take(here.table.rows, here.table.copies, here.table.source, told))
    return len(told.rows) + len(told.gone)


def follow(here: Datacenter, there: Datacenter, copying: Copying | None = None) -> int:
    """Has the copies here be as there. Returns how many rows were told."""
    copying = copying or Copying()
    return sum(iter(lambda: follow_once(copying, here, there), None))


def fresh(cluster_id: str = "there") -> tuple[Datacenter, Datacenter]:
    here, there = Datacenter("here"), Datacenter(cluster_id)
    there.write(AclSet(policy("p")), AclSet(AclToken("t", secret("t"), grants=Grants(("p",)))))
    follow(here, there)
    return here, there


@pytest.mark.slow
@settings(
    max_examples=200, deadline=None, suppress_health_check=[HealthCheck.too_slow, HealthCheck.function_scoped_fixture]
)
@given(steps=steps)
def test_a_secondary_converges_to_the_primary(steps: list[tuple[str, Change]], monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(acl_copies, "PAGE_ROWS_MAX", 2)
    monkeypatch.setattr(acl_copies, "REMEMBERED_MAX", 6)
    here, there, copying = Datacenter("here"), Datacenter("there"), Copying()
    for where, command in steps:
        match where:
            case "there":
                there.write(command)
            case "here":
                is_there = must_forward_write(here.table.rows, here.table.copies, command)
                (there if is_there else here).write(command)
            case "follow":
                follow_once(copying, here, there)
            case "restart":
                here.restart()
                there.restart()
                copying = Copying()
    follow(here, there, copying)
    shared = {key for key, row in there.table.rows.items() if acl_copies.is_replicated(row)}
    assert here.table.copies == shared
    for key in shared:
        row = there.table.rows[key]
        copy = here.table.rows[key]
        if isinstance(row, AclToken):
            assert here.table.token_of(row.secret) == copy
            assert copy.secret == ""
        else:
            assert copy == row
            assert here.table.select(key[0], row.name) == (copy,)
    before = here.index
    assert follow(here, there) == 0
    assert here.index == before


def test_the_size_of_an_update_is_proportional_to_the_change():
    here, there = fresh()
    there.write(*(AclSet(AclToken(f"a{n}", secret(f"a{n}"))) for n in range(300)))
    assert follow(here, there) == 300
    there.write(AclDelete("token", ("a7",)))
    assert follow(here, there) == 1
    there.write(AclSet(AclToken("local", secret("b"), is_local=True)))
    assert follow(here, there) == 0
    assert here.authorizer(secret("b")) is None


def test_a_restarted_server_can_still_send_incremental_updates():
    here, there = fresh()
    there.write(AclSet(AclToken("local", secret("b"), is_local=True)))
    there.restart()
    assert follow(here, there) == 0


def test_a_replaced_primary_causes_a_full_sync():
    here, _ = fresh()
    other = Datacenter("rebuilt")
    other.write(AclSet(policy("q")))
    assert here.table.source.index >= other.table.index
    follow(here, other)
    assert here.table.copies == {("policy", "q")}
    assert here.authorizer(secret("t")) is None


def test_a_primary_that_lost_its_last_entries_causes_a_full_sync():
    here, there = fresh()
    there.store, there.index = Store(), 10
    there.store.roots.cluster_id = "there"
    there.write(AclSet(policy("q")))
    follow(here, there)
    assert here.table.copies == {("policy", "q")}


def test_a_datacenters_earlier_objects_stay_unless_the_primary_has_the_same():
    here, there = Datacenter("here"), Datacenter("there")
    here.write(
        AclSet(policy("mine", name="shop")),
        AclSet(AclToken("a", secret("a"), grants=Grants(("mine",)))),
        AclSet(AclToken("b", secret("b"), grants=Grants(("mine",)))),
        AclSet(AclToken("c", secret("c"), grants=Grants(("mine",)))),
    )
    there.write(
        AclSet(policy("theirs", name="shop")),
        AclSet(AclToken("b", secret("b"), grants=Grants(("theirs",)))),  # the same token in each datacenter
        AclSet(AclToken("other", secret("c"))),  # the same secret, as of the same configuration file
    )
    follow(here, there)
    assert here.authorizer(secret("a")) == {Rule("key", "mine", is_prefix=False, level="read")}
    assert here.authorizer(secret("b")) == {Rule("key", "theirs", is_prefix=False, level="read")}
    assert here.table.token_of(secret("c")).accessor == "other"
    assert here.table.select("policy", "shop") == (policy_of(there, "theirs"),)
    there.write(AclDelete("token", ("b",)), AclDelete("policy", ("theirs",)))
    follow(here, there)
    assert here.authorizer(secret("b")) is None
    assert here.table.select("policy", "shop") == (policy_of(here, "mine"),)


def policy_of(where: Datacenter, policy_id: str) -> AclPolicy:
    return where.table.rows["policy", policy_id]


def test_secrets_are_kept_and_a_guessable_secret_has_no_digest():
    here, there = Datacenter("here"), Datacenter("there")
    there.write(
        AclSet(AclToken("a", "root")),
        AclSet(AclToken(ANONYMOUS_ACCESSOR, ANONYMOUS_SECRET, grants=Grants(("p",)))),
        AclSet(AclToken("b", secret("b"))),
    )
    follow(here, there)
    stored = b"".join(snapshot.capture(here.store)())
    assert secret("b").encode() not in stored
    assert here.table.token_of("root") is None
    assert here.table.token_of("") is None
    assert here.table.token_of(ANONYMOUS_SECRET).grants.policies == ("p",)
    assert here.table.token_of(here.table.token_of(secret("b")).digest.hex()) is None


def test_acls_cannot_be_bootstrapped_beside_replicated_tokens():
    here, there = Datacenter("here"), Datacenter("there")
    there.write(AclSet(AclToken(ANONYMOUS_ACCESSOR, ANONYMOUS_SECRET)))
    follow(here, there)
    assert here.table.bootstrapped_at == 0
    there.write(AclSet(AclToken("a", secret("a"))))
    follow(here, there)
    here.write(AclBootstrap(AclToken("b", secret("b"))))
    assert here.authorizer(secret("b")) is None


def test_deleting_an_auth_method_deletes_no_replicated_tokens():
    here, there = Datacenter("here"), Datacenter("there")
    there.write(AclSet(AclToken("a", secret("a"), auth_method="corp")))
    follow(here, there)
    here.write(
        AclSet(AclAuthMethod("corp", "jwt")),
        AclSet(AclToken("b", secret("b"), auth_method="corp", is_local=True)),
        AclDelete("auth-method", ("corp",)),
    )
    assert here.authorizer(secret("a")) == set()
    assert here.authorizer(secret("b")) is None


def test_a_replicated_object_becomes_local_when_it_is_written_locally():
    """As in one that has become the primary."""
    here, _ = fresh()
    token = here.table.token_of(secret("t"))
    here.write(AclSet(replace(token, description="new")))
    assert ("token", "t") not in here.table.copies
    assert here.table.token_of(secret("t")).description == "new"


def test_the_change_log_is_bounded(monkeypatch):
    monkeypatch.setattr(acl_copies, "REMEMBERED_MAX", 2)
    recent = RecentChanges(5)
    for index in (6, 7, 7):
        recent.add(index, ("token", str(index)))
    assert (recent.since, recent.last) == (6, 7)
    assert recent.after(6) == [(7, ("token", "7")), (7, ("token", "7"))]


@pytest.mark.parametrize("datacenter", ["dc1", ""])
def test_a_restore_causes_a_full_listing_even_if_the_stored_position_has_no_name(datacenter):
    _, there = fresh()
    known = AclSource("there", there.table.index, datacenter)
    there.write(AclSet(policy("q")))
    now = AclSource("there", there.table.index, "dc1", "restore")
    assert next_updates(there.table.rows, there.table.recent, now, known, None).is_whole
