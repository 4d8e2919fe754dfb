"""The admission list in the store, in snapshots, and in the form that earlier format levels have."""

import pytest

from mesh.model.command import AdmissionsChange, AgentTlsSet, FormatsBegin
from mesh.model.formats import LEVEL
from mesh.model.security.admissions import AdmissionEntry
from mesh.model.security.agent_tls import Admission, AgentKey, AgentTls, Approval, JoinToken
from mesh.state.snapshot import capture, restore_store
from mesh.state.store import Store
from mesh.state.tables import admissions
from mesh.state.tables.admissions import first_admissions, with_admissions

TOKEN = JoinToken(
    "0123abcd", "client", "hash", 1.0, 900.0, 3, "web-*", True, (AgentKey("web-1", "p", 9.0),), ("web-1",)
)
APPROVAL = Approval(node="s2", role="server", pin="pin", expires_at_s=500.0)
STATE = AgentTls(join_tokens=(TOKEN,), admission=Admission(open_until_s=100.0, approvals=(APPROVAL,)))
LASTING = {"key:client", "key:server", "network:machine", "network:loopback"}


def host(name):
    return AdmissionEntry(kind="host", role="client", node=name, address="10.0.0.1")


def change(store, index, put=(), end=(), now_s=0.0):
    return store.apply(
        index, AdmissionsChange(put=tuple(put), end=tuple(end), now_s=now_s, cas_index=store.admissions.index), set()
    )


def ids(store):
    return {entry.entry_id for entry in store.admissions.all()}


@pytest.fixture
def store():
    made = Store()
    made.apply(1, AgentTlsSet(STATE, cas_index=0), set())
    made.apply(2, FormatsBegin(LEVEL), set())
    return made


def test_the_first_change_moves_the_earlier_tokens_and_approvals_to_the_list(store):
    before = store.admissions.all()
    assert ids(store) == {*LASTING, "0123abcd", "approval:pin", "network:private"}
    change(store, 3, [host("web-1")])
    assert store.admissions.all() == (*before, host("web-1"))
    assert (store.agent_tls.join_tokens, store.agent_tls.admission) == ((), Admission())


def test_the_earlier_form_loses_nothing_and_requires_tokens_once_the_key_has_ended():
    table = first_admissions(STATE)
    assert with_admissions(STATE, table) == STATE
    table.apply(AdmissionsChange(end=("key:client", "network:private", "0123abcd"), now_s=0.0, cas_index=0), 1)
    assert with_admissions(STATE, table) == AgentTls(clients_by_token=True, admission=Admission(approvals=(APPROVAL,)))


def test_a_change_removes_expired_entries_and_a_stale_change_does_nothing(store):
    stale = AdmissionsChange(put=(host("late"),), now_s=0.0, cas_index=store.admissions.index)
    change(store, 3, now_s=600.0)
    store.apply(4, stale, set())
    assert ids(store) == {*LASTING, "0123abcd"}


def test_beyond_the_limit_the_oldest_host_loses_its_entry(store, monkeypatch):
    monkeypatch.setattr(admissions, "HOSTS_MAX", 2)
    change(store, 3, map(host, "abc"))
    assert list(store.admissions.hosts) == ["host:b", "host:c"]


@pytest.mark.parametrize("is_empty", [False, True])
def test_a_snapshot_has_the_list_and_a_backup_has_none(store, is_empty):
    change(store, 3, [] if is_empty else [host("web-1")], ids(store) if is_empty else ())
    loaded = restore_store(capture(store)())
    assert (loaded.admissions.all(), loaded.admissions.index) == (store.admissions.all(), 3)
    assert restore_store(capture(store, as_backup=True)()).admission_table is None
