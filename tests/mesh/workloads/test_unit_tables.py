"""The changes between two states of the units' tables."""

import pytest
from msgspec.structs import replace

from mesh.workloads.unit_rules import Cgroup, UnitPorts, no_cgroup
from mesh.workloads.unit_tables import UnitTables


def cgroup(inode, level=2):
    return Cgroup(path=f"run{inode}", level=level, inode=inode)


UNITS = [UnitPorts(cgroup=cgroup(n), application=8000 + n, outbound=15100 + n, number=n) for n in range(1, 101)]
BEFORE = UnitTables(units=tuple(UNITS), sidecar_user=999, virtual_network="240.0.0.0/4")


def with_first(**fields):
    return replace(BEFORE, units=(replace(UNITS[0], **fields), *UNITS[1:]))


@pytest.mark.parametrize(("is_owned", "table"), [(False, "mesh-units"), (True, "mesh-units-owned")])
def test_a_restart_changes_one_element_however_many_units_there_are(is_owned, table):
    stopped, started = with_first(cgroup=no_cgroup(2)), with_first(cgroup=cgroup(500))
    assert stopped.has_layout_of(BEFORE)
    assert started.has_layout_of(stopped)
    flush = f"flush set inet {table} cgroup_1\n"
    assert stopped.changes(BEFORE, is_owned=is_owned) == flush
    assert started.changes(BEFORE, is_owned=is_owned) == flush + f'add element inet {table} cgroup_1 {{ "run500" }}\n'
    assert started.changes(started, is_owned=is_owned) == ""


@pytest.mark.parametrize(
    "fields",
    [
        {"cgroup": cgroup(1, level=3)},
        {"cgroup": None},
        {"outbound": 0},
        {"is_open": True},
        {"egress_mode": "enforce"},
        {"activators": (cgroup(7),)},
        {"captured": (("10.0.0.1", 80),)},
        {"number": 500},
    ],
)
def test_any_change_of_a_rule_is_a_new_layout(fields):
    assert not with_first(**fields).has_layout_of(BEFORE)


def test_other_units_or_settings_are_a_new_layout():
    assert not replace(BEFORE, units=BEFORE.units[1:]).has_layout_of(BEFORE)
    assert not replace(BEFORE, resolvers=("10.0.0.53",)).has_layout_of(BEFORE)


def test_refusals_change_only_their_chain_which_exists_only_while_it_has_rules():
    refusing = with_first(unavailable=(("240.0.0.1", 0),))
    assert refusing.has_layout_of(BEFORE)
    assert refusing.changes(BEFORE, is_owned=False) == ""
    verbs = [line.partition(" inet")[0] for line in refusing.changes(BEFORE, is_owned=True).splitlines()]
    assert verbs == ["add chain", "flush chain", "add rule"]
    assert BEFORE.changes(refusing, is_owned=True).endswith("delete chain inet mesh-units-owned refusals\n")


def test_a_new_run_starts_without_the_destinations_of_the_last():
    former, started = (with_first(egress_mode="observe", cgroup=cgroup(inode)) for inode in (1, 500))
    assert "flush set inet mesh-units-owned direct_ip_1\n" in started.changes(former, is_owned=True)
