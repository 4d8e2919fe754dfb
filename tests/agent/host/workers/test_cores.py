"""A limit on processor time is found wherever it is set."""

import os

import pytest

from agent.host.workers.process import usable_cores


@pytest.fixture
def cores(tmp_path, monkeypatch):
    """How many of 64 cores are usable with these control groups; `own` is what /proc/self/cgroup says."""
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(64)))

    def count(own: str, **files: str) -> int:
        (tmp_path / "own").write_text(own)
        for name, text in files.items():
            path = tmp_path / "groups" / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)
        return usable_cores(tmp_path / "groups", tmp_path / "own")

    return count


def test_without_a_cpu_limit_all_cores_count(cores):
    assert cores("") == 64
    assert cores("0::/system.slice\n", **{"system.slice/cpu.max": "max 100000\n"}) == 64


@pytest.mark.parametrize(("quota", "expected"), [("10000 100000", 1), ("200000 100000", 2), ("250000 100000", 3)])
def test_a_limit_is_rounded_up(cores, quota, expected):
    assert cores("0::/\n", **{"cpu.max": quota}) == expected


def test_the_tightest_limit_of_all_ancestor_cgroups_applies(cores):
    files = {"a/cpu.max": "400000 100000", "a/b/cpu.max": "600000 100000", "a/b/c/cpu.max": "max 100000"}
    assert cores("0::/a/b/c\n", **files) == 4


def test_cgroup_v1_works_in_a_container_that_sees_the_hosts_path(cores):
    own = "12:cpuset:/docker/1\n4:cpu,cpuacct:/docker/1\n1:name=systemd:/docker/1\n"
    files = {"cpu,cpuacct/cpu.cfs_quota_us": "150000\n", "cpu,cpuacct/cpu.cfs_period_us": "100000\n"}
    assert cores(own, **files) == 2
    assert cores(own, **{"cpu,cpuacct/cpu.cfs_quota_us": "-1\n"}) == 64


def test_the_number_of_cores_is_at_least_one(cores):
    assert cores("0::/\n", **{"cpu.max": "0 100000"}) == 1
