"""A PostgreSQL transaction, a WebSocket and a gRPC stream, through two upgrades of the packages on both hosts."""

import faulthandler
import json
import os
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from fnmatch import fnmatch
from pathlib import Path

import pytest

from tests.packages.later_versions import build_later_version
from tests.packages.machines import COMPOSE_ROOT
from tests.packages.session_hosts import SERVICES, WEBSOCKETS, assert_open, on_each, sessions, set_up
from tests.packages.workload_hosts import GRPC, workload_hosts

pytestmark = pytest.mark.turn(0, of=3)

VERSIONS = ("98.0.0", "99.0.0")
BEYOND_DRAIN_S = 620.0


def workers(host):
    return json.loads(host.require("mesh workers -format=json"))


def memory(host, pids):
    return host.require(f"grep -HE '^(Rss|Pss_Anon):' {' '.join(f'/proc/{pid}/smaps_rollup' for pid in pids)} || true")


def record_closing(back, front, command, pattern):
    """Run a command that closes the matching sessions and no others. Print how long after its start each failed."""
    before, began = sessions(front), time.time()
    back.require(command)
    print(f"{command}: returned after {time.time() - began:.2f} s")
    front.eventually(f"! grep ^open /srv/app/{pattern}")
    for name, (state, at) in sorted(sessions(front).items()):
        if fnmatch(name, pattern):
            print(f"  {name} closed after {at - began:.2f} s")
        else:
            assert state == before[name][0], name


@pytest.fixture
def hosts(tmp_path):
    if not (dist := os.environ.get("MESH_PACKAGES")) or not GRPC.exists() or not WEBSOCKETS.exists():
        pytest.skip("needs the packages and `.ci/install compose_grpc compose_websockets`: run `.ci/run packages`")
    faulthandler.cancel_dump_traceback_later()  # this test takes longer than the limit for one that hangs
    with ThreadPoolExecutor(1) as pool:
        built = [pool.submit(build_later_version, Path(dist), one, tmp_path / one, "deb") for one in VERSIONS]
        with workload_hosts("back", "front", root=COMPOSE_ROOT, grant="-services report,job") as started:
            set_up(*started)
            for version, future in zip(VERSIONS, built, strict=True):
                future.result()
                for host in started:
                    shutil.copy(*(tmp_path / version).glob("*.deb"), host.path(f"/root/{version}.deb"))
            yield started


def test_sessions_outlive_two_upgrades_until_a_deny_or_a_revocation(hosts):
    back, front = hosts
    front.require("touch /srv/app/start-old")
    assert_open(front, 6)
    oldest = {host: {worker["Pid"] for worker in workers(host)} for host in hosts}
    folders = on_each(hosts, "readlink -f /usr/lib/mesh/current")
    print("before the upgrades", *(memory(host, oldest[host]) for host in hosts), sep="\n")
    for version in VERSIONS:
        for host in hosts:
            before = {worker["Pid"] for worker in workers(host)}
            host.require(f"dpkg --install {version}.deb")
            current = f"[.[] | select(.Listeners > 0) | .Pid] | length > 0 and . - {sorted(before)} == ."
            host.eventually(f"mesh workers -format=json | jq -e '{current}'")
        assert_open(front, 6)

    time.sleep(BEYOND_DRAIN_S)
    assert_open(front, 6)
    print("after them", *(memory(host, oldest[host]) for host in hosts), sep="\n")
    for host, folder in zip(hosts, folders, strict=True):
        print(host.require("mesh workers"))
        retained = {worker["Pid"]: worker["Replaced"] for worker in workers(host) if "Replaced" in worker}
        assert retained.keys() <= oldest[host]
        assert {(state["Upgrades"], state["DrainReason"]) for state in retained.values()} == {(2, "")}
        host.require(f"test -x {folder}/bin/python3")  # for its late imports
        findings = json.loads(host.run("mesh check -format=json")[1])["Findings"]
        assert [finding["Result"] for finding in findings if finding["Code"] == "old-workers"] == ["ok"]

    front.require("touch /srv/app/start-new")
    assert_open(front, 12)
    for service, kind in SERVICES.items():
        record_closing(back, front, f"mesh intention create -replace -deny job {service}", f"job-*-{kind}")
    record_closing(back, front, "mesh service revoke report=front", "report-*")
    for host in hosts:
        host.eventually(f"! ps -p {','.join(map(str, oldest[host]))}")
