"""Seeded edits and commands change no call's receiver, and need no command of Mesh."""

import json
import random
import subprocess
from collections import Counter
from pathlib import Path

import pytest

from tests.packages.machines import COMPOSE_ROOT
from tests.packages.twin.cases import in_both_forms
from tests.packages.twin.edits.project import EDITS, PROFILE, STORES, Project, Service
from tests.packages.twin.edits.twins import Twins
from tests.packages.twin.stack import MESH, PLAIN
from tests.packages.workload_hosts import workload_hosts, write
from tests.support.host.needs import needs_packages
from tests.support.host.seeds import run_seed
from tests.support.host.sizes import sized

pytestmark = needs_packages

SEQUENCES, STEPS = sized(8), 25
UP = "up -d --remove-orphans"
COMMANDS = ("run", "run", "down", "down {}", "stop {}", "restart --no-deps {}", UP, f"--profile {PROFILE} {UP}")


@pytest.fixture(scope="module")
def host():
    with workload_hosts("host1", root=COMPOSE_ROOT) as (only,):
        only.require(f"echo nameserver 127.0.0.1 >/etc/resolv.conf && mkdir /control image stores {MESH} {PLAIN}")
        build = ["gcc", "-Os", "-static", "-o", only.path("/root/image/peer"), Path(__file__).with_name("peer.c")]
        subprocess.run(build, check=True, capture_output=True)
        only.require("mkdir image/etc && echo 'hosts: files dns' >image/etc/nsswitch.conf")
        only.require("systemctl enable --now docker && tar -cC image . | docker import - peer")
        stores = {name: Service(name=name).settings() for name in STORES}
        write(only, "stores/compose.yaml", json.dumps({"services": stores}))
        only.require("cd stores && mesh compose add && docker compose up -d")
        assert "appear local" not in only.run("mesh check")[1]  # the record is older than root's process
        Twins(only, Project(random.Random(0))).save()
        only.require(f"cd {MESH} && mesh compose add -override")
        yield only


@pytest.fixture(autouse=True)
def diagnosis(host):
    yield
    print(host.run("mesh check; journalctl -o cat -n 30 -u mesh -u mesh-workloads")[1])


def run_command(twins, project, command, name):
    if command == "run":
        twins.compare_one_off(name)
        return
    twins.compose(f"--profile {PROFILE} down --remove-orphans" if command == "down" else command.format(name))
    if UP in command:
        twins.store = project.store
    twins.compare_running()


def deploy(twins, project, *, is_hasty):
    twins.save()
    if is_hasty:  # the new container may start without the runtime
        twins.compose(UP)
        twins.compare_running(must_work=False)
    twins.wait_for_override()
    run_command(twins, project, UP, "")


@in_both_forms("sequence", {str(number): (number,) for number in range(SEQUENCES)}, timed_turns=1)
def test_every_call_keeps_its_receiver_through_edits_and_commands(host, sequence, is_timed):
    rng, done = random.Random(f"{run_seed()}/{sequence}"), Counter()
    twins = Twins(host, project := Project(rng), is_timed=is_timed)
    deploy(twins, project, is_hasty=False)
    while done.total() < STEPS:
        step, name = rng.choice((*EDITS, *COMMANDS)), rng.choice(sorted(project.services))
        if step in EDITS and not step(project, name):
            continue
        done[title := getattr(step, "__name__", step)] += 1
        print(done.total(), title, name, flush=True)
        if step in EDITS:
            deploy(twins, project, is_hasty=step is Project.add and rng.random() < 0.5)
        else:
            run_command(twins, project, step, name)
    print(dict(done), dict(twins.counts))
    assert twins.counts["same receiver"] > STEPS
