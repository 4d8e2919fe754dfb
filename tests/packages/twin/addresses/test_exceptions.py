"""The workloads that do not see their callers' addresses, on a host that began with 0.6.0. Each is reported."""

import json
import os
from pathlib import Path

import pytest

from mesh.model.host_workloads import UNIT_ADDRESS
from tests.packages.machines import COMPOSE_ROOT, machines
from tests.packages.twin.deployment import IMAGE
from tests.packages.workload_hosts import INSTALL_STOPPED, install_release, write, write_unit
from tests.support.host.needs import needs_packages

pytestmark = needs_packages

REDIS = "redis-server --protected-mode no --save ''"
RUN = "docker run -d --runtime mesh -v /usr:/usr:ro -l mesh.port=6379 --name {0} -l mesh.service={0} {1} programs"
LOCAL = "127.0.0.1"


def start_unit(host, name, port, address):
    write_unit(host, name, f"ExecStart={REDIS} --port {port} --bind {address}")
    host.require(f"systemctl restart {name}")
    host.eventually(f"ss -Hltn sport = {port}", "LISTEN")


def start_container(host, name, flags="", command=REDIS):
    host.require(f"docker rm -f {name}; {RUN.format(name, flags)} {command}")


def seen_by(host, name):
    return host.eventually(f"mesh service run job redis-cli -h {name} client info | grep -oP ' addr=\\K[^:]+'")


def wait_for_report(host, pattern):
    host.eventually(f"(mesh check || true) | grep -E '{pattern}'")


@pytest.fixture(scope="module")
def host():
    with machines(("host1",), Path(os.environ["MESH_PACKAGES"]), COMPOSE_ROOT) as hosts:
        (only,) = hosts.values()
        install_release(only, "fd6d0e17")
        only.require(f"echo nameserver 127.0.0.1 >/etc/resolv.conf && {IMAGE}")
        only.require(f"mesh init -address {only.address} && mesh intention create job '*'")
        database = {"image": "programs", "volumes": ["/usr:/usr:ro"], "command": REDIS, "expose": [6379]}
        write(only, "compose.yaml", json.dumps({"name": "shop", "services": {"db": database}}))
        only.require("mesh compose add")
        start_unit(only, "earlier", 7000, "0.0.0.0")
        for name in ("running", "stopped"):
            start_container(only, name)
        only.require("docker kill stopped && mesh service add earlier -unit earlier -port 7000")
        only.require(INSTALL_STOPPED)
        yield only


def test_an_earlier_unit_keeps_local_callers_until_a_flag_changes_that(host):
    add = "mesh service add earlier -unit earlier -port 7000"
    wait_for_report(host, f"hint.*earlier.service: all its callers appear as {LOCAL}.*-source-ip=caller")
    for flag, address in (
        ("", LOCAL),
        ("-source-ip=caller", host.address),
        ("", host.address),
        ("-source-ip=local", LOCAL),
    ):
        assert ("Warning" in host.require(f"{add} {flag}")) == (address == LOCAL)
        assert seen_by(host, "earlier") == address
    wait_for_report(host, f"hint.*earlier.service: all its callers appear as {LOCAL}")


def test_earlier_containers_keep_their_addresses_through_a_deployment(host):
    host.require("docker start stopped && docker compose up -d && systemctl restart mesh-workloads")
    start_container(host, "running")
    for name in ("running", "stopped", "shop-db"):
        assert seen_by(host, name).startswith("172.")
        wait_for_report(host, f"container {name}.*appear local.*mesh.source-ip=caller")
    for name, flags in (("running", "-l mesh.source-ip=caller"), ("new", "")):
        start_container(host, name, flags)
        assert seen_by(host, name) == host.address


def test_the_callers_of_a_unit_on_loopback_do_not_appear_local(host):
    start_unit(host, "private", 7001, LOCAL)
    output = host.require("mesh service add private -unit private -port 7001")
    assert f"listens only on loopback, so its callers appear as {UNIT_ADDRESS}" in output
    assert seen_by(host, "private") == UNIT_ADDRESS
    wait_for_report(host, f"private.service: it listens only on loopback, so all its callers appear as {UNIT_ADDRESS}")
    start_unit(host, "private", 7001, "0.0.0.0")
    assert seen_by(host, "private") == host.address


def test_a_unit_that_retreats_to_loopback_gets_no_local_callers(host):
    start_unit(host, "moving", 7002, host.address)
    host.require("mesh service add moving -unit moving -port 7002")
    assert seen_by(host, "moving") == host.address
    start_unit(host, "moving", 7002, LOCAL)
    assert seen_by(host, "moving") == UNIT_ADDRESS
    wait_for_report(host, "hint.*moving.service: it listens only on loopback")


def test_a_container_in_an_internal_network_still_gets_calls(host):
    host.require("docker network create --internal inner")
    start_container(host, "inner", "--network inner")
    assert seen_by(host, "inner").startswith("172.")
    wait_for_report(host, "container inner.*no default route")


def test_a_second_port_that_opens_late_never_leads_to_the_first(host):
    start_container(host, "double", "--expose 6381", f'sh -c "(sleep 8; {REDIS} --port 6380) & exec {REDIS}"')
    wait_for_report(host, "container double.*6380,6381")
    host.require("docker restart double")
    seen_by(host, "double")
    calls = "mesh service run job sh -c 'for port in 6380 6381 80; do redis-cli -h double -p $port ping; done'"
    assert [line.split()[-1] for line in host.require(calls).splitlines()] == ["refused", "refused", "PONG"]
