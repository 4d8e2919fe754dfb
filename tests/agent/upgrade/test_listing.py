"""The list of changes for the members, and for the states that the releases have written."""

import pytest

from agent.upgrade import listing
from agent.upgrade.change import Change
from agent.upgrade.listing import has_begun, list_changes
from agent.upgrade.members import Members
from agent.upgrade.stored_state import state_in_backup
from mesh.agent_levels import AGENT_LEVEL, PREVIOUS
from tests.tools.record_release import RELEASED, RELEASES


def previous_state():
    return state_in_backup((RELEASED / RELEASES[-1] / "backup.snap").read_bytes())


def tags(level, version, **more):
    return {"level": str(level), "mesh": version, "dc": "dc1", **more}


@pytest.mark.parametrize(
    "backup", sorted(RELEASED.glob("*/*.snap")), ids=lambda path: f"{path.parent.name}-{path.stem}"
)
def test_a_recorded_state_lists_nothing(backup):
    assert list_changes(state_in_backup(backup.read_bytes()), Members(), "dc1") == []


def test_the_sources_read_the_unmigrated_state_and_their_entries_are_sorted_without_repeats(monkeypatch):
    def source(cluster):
        yield Change(kind="unknown", subject=cluster.datacenter, text="", fix="")
        yield Change(kind="denied", subject=f"level {cluster.store.formats}", text="", fix="")

    monkeypatch.setattr(listing, "_SOURCES", (source, source))
    changes = list_changes(previous_state(), Members(), "dc1")
    assert [change.key for change in changes] == [f"denied: level {PREVIOUS.formats}", "unknown: dc1"]


def test_older_members_and_datacenters_are_listed_by_name():
    lan = {"old": tags(PREVIOUS.level - 1, "0.9.0"), "fine": tags(PREVIOUS.level, PREVIOUS.name), "serf": {}}
    wan = {
        "s1.dc2": tags(PREVIOUS.level, PREVIOUS.name, dc="dc2", oldest=str(PREVIOUS.level - 1)),
        "s1.dc3": tags(AGENT_LEVEL, "next", dc="dc3"),
    }
    changes = list_changes(previous_state(), Members(lan=lan, wan=wan), "dc1")
    assert [change.key for change in changes] == ["member: datacenter dc2", "member: old"]


@pytest.mark.parametrize(
    ("level", "role", "expected"),
    [(PREVIOUS.level, "consul", False), (AGENT_LEVEL, "node", False), (AGENT_LEVEL, "consul", True)],
)
def test_the_upgrade_begins_with_its_first_server(level, role, expected):
    assert has_begun(previous_state(), Members(lan={"host": tags(level, "any", role=role)})) == expected
