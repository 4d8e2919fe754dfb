"""The tutorial's steps put a Compose stack on two hosts, publish it, admit a laptop and verify a backup."""

import os
from pathlib import Path

import pytest

from tests.manual.pages import COMPOSE_SETUP, File, all_examples
from tests.packages.machines import COMPOSE_ROOT, machines
from tests.packages.workload_hosts import INSTALL, LOCAL_ISSUER, RCLONE, RECEIVER, STACK_IMAGES, WORDPRESS, write
from tests.support.host.needs import needs_packages

pytestmark = [needs_packages, pytest.mark.turn(1, of=3)]

RETRY_S = 60.0


@pytest.fixture
def hosts():
    with machines(("host1", "host2", "laptop"), Path(os.environ["MESH_PACKAGES"]), COMPOSE_ROOT) as started:
        for host in started.values():
            host.require(f"echo nameserver 127.0.0.1 >/etc/resolv.conf && {INSTALL}")
        started["host1"].require(STACK_IMAGES)
        started["host2"].require(f"set -e; {STACK_IMAGES}; {WORDPRESS}")
        started["host2"].require(f"{RECEIVER} && {RCLONE} && systemd-run rclone serve webdav --addr :7001 /srv")
        remote = f"offsite webdav url=http://{started['host2'].address}:7001"
        started["host1"].require(f"{RCLONE} && rclone config create {remote}")
        yield started


def test_the_steps_run_as_shown(hosts):
    (example,) = (one for one in all_examples() if one.setup == COMPOSE_SETUP)
    printed = []

    def run():
        command = step.text.replace("https://hooks.example", f"http://{hosts['host2'].address}:7000")
        if command.endswith("..."):  # the reader copies it from an earlier command's output
            (command,) = (line for line in printed if line.startswith(command.removesuffix("...")))
        status, output = hosts[step.host].run(command)
        printed.extend(map(str.strip, output.splitlines()))
        return status, output

    for step in example.steps:
        if isinstance(step, File):
            write(hosts[step.host], step.name, step.text)
            continue
        step.check(run, RETRY_S if step.is_repeated else 0)
        if step.text == "mesh init":
            write(hosts[step.host], "issuer.yaml", LOCAL_ISSUER)
            hosts[step.host].require("mesh apply -f issuer.yaml")
