"""A stack on real Docker engines that do not have the stock settings."""

import json

import pytest

from tests.packages.machines import COMPOSE_ROOT
from tests.packages.workload_hosts import IMAGE, printed_after, workload_hosts, write
from tests.support.host.needs import needs_packages

pytestmark = [needs_packages, pytest.mark.turn(2, of=3)]

SETTINGS = "/etc/docker/daemon.json"
STACK = """
x-page: &page {image: busybox, stop_signal: SIGKILL, restart: always}
services:
  api:
    <<: *page
    command: sh -c 'echo "api $${GPU:-none}" >/tmp/index.html; exec httpd -f -p 80 -h /tmp'
    healthcheck: {test: [CMD, wget, -qO-, 127.0.0.1], interval: 1s, retries: 200}
  web:
    <<: *page
    command: nc -ll -p 80 -e nc api 80
    ports: ["127.0.0.1:8080:80"]
    depends_on: {api: {condition: service_healthy}}
"""
# Like NVIDIA's runtime, it edits the bundle. Like crun, it keeps its containers where runc does not find them.
GPU_RUNTIME = """#!/bin/bash
device=$1; shift
for argument; do
    [[ $last != --bundle ]] || sed -i 's/"env": *\\[/&"GPU='"$device"'",/' "$argument/config.json"
    [[ $last != --root ]] || argument=/run/gpu
    last=$argument arguments+=("$argument")
done
exec runc "${arguments[@]}"
"""
GPU = {"runtimes": {"gpu": {"path": "gpu-runtime", "runtimeArgs": ["first"]}}}
ADD, UP = "cd shop && mesh compose add", "cd shop && docker compose up --wait"
PAGE = "curl -sS -m 20 127.0.0.1:8080"


@pytest.fixture(scope="module")
def booted():
    with workload_hosts("h1", root=COMPOSE_ROOT) as (host,):
        host.require("mkdir -p shop /etc/docker /etc/systemd/system/docker.service.d")
        write(host, "shop/compose.yaml", STACK)
        write(host, "/usr/bin/gpu-runtime", GPU_RUNTIME)
        host.require("chmod +x /usr/bin/gpu-runtime && echo nameserver 127.0.0.1 >/etc/resolv.conf")
        # The kernel mounts these in a user namespace only if they are fully visible somewhere, as on a real host.
        host.require("mount -m -t proc proc /run/whole/proc && mount -m -t sysfs -o ro sysfs /run/whole/sys")
        yield host


@pytest.fixture
def host(booted):
    yield booted
    booted.run("systemctl start mesh-workloads; cd shop; docker compose down; mesh compose remove")


def start_docker(host, settings, flags=""):
    write(host, SETTINGS, json.dumps(settings))
    unit = f"[Unit]\nStartLimitIntervalSec=0\n[Service]\nExecStart=\nExecStart=dockerd -H fd:// {flags}"
    write(host, "/etc/systemd/system/docker.service.d/flags.conf", unit)
    host.require("systemctl daemon-reload && systemctl restart docker")
    host.require(f"rm -rf image; {IMAGE}")


def set_default(host, runtime):
    write(host, SETTINGS, json.dumps(json.loads(host.require(f"cat {SETTINGS}")) | {"default-runtime": runtime}))
    host.require("systemctl reload docker")
    host.eventually("docker info", f"Default Runtime: {runtime}")


def test_a_stack_works_with_userns_remap(host):
    start_docker(host, {"userns-remap": "default"})
    host.require(ADD)
    host.require(UP)
    assert host.require("docker exec shop-api-1 cat /proc/self/uid_map").split()[1] != "0"
    assert host.require(PAGE) == "api none"
    late = "docker exec shop-api-1 httpd -p 81 -h /tmp && docker exec shop-web-1 timeout 20 wget -qO- api:81"
    assert host.require(late) == "api none"
    assert "refused" in host.run("docker run --rm --network shop_default busybox wget -qO- api")[1]
    host.require("mesh intention create -deny shop-web shop-api")
    assert "403" in host.run("docker exec shop-web-1 wget -qO- api")[1]
    host.require("mesh intention delete shop-web shop-api && systemctl restart mesh-workloads docker")
    host.eventually(PAGE, "api none")
    if host.run("unshare -Urn nft 'add table inet t; add chain inet t c; add rule inet t c ip ttl set 9'")[0]:
        host.eventually("mesh check || true", "forbids rewriting packets in a user namespace")


def test_a_stack_keeps_the_default_runtime_of_its_first_start(host):
    start_docker(host, GPU | {"default-runtime": "gpu"})
    assert "default runtime, gpu" in host.require(ADD)
    host.require(UP)
    assert host.require(PAGE) == "api first"
    set_default(host, "runc")
    host.require("systemctl restart docker")
    host.eventually(PAGE, "api first")
    host.require("systemctl stop mesh-workloads && docker restart shop-api-1 && systemctl start mesh-workloads")
    host.eventually(PAGE, "api first")
    for default, page in (("runc", "api none"), ("gpu", "api first")):
        set_default(host, default)
        host.require(f"{UP} --force-recreate api")
        host.eventually(PAGE, page)
    host.require("cd shop && docker compose down")
    assert host.require("find /run/gpu /run/mesh-workloads/created-with -mindepth 1") == ""


def test_a_stack_with_its_own_runtime_line_leaves_to_the_default_runtime_and_returns(host):
    start_docker(host, GPU | {"default-runtime": "gpu"})
    write(host, "shop/own.yaml", STACK.replace("<<: *page", "<<: *page\n    runtime: mesh"))
    add, outsider = f"{ADD} -f own.yaml", "docker run --rm --network shop_default busybox wget -qO- api"
    host.require(f"{add} && docker compose -f own.yaml up --wait")
    host.require(" && ".join(printed_after(host.require("mesh workloads leave -yes"), "To run")))
    assert host.require(outsider) == "api first"
    host.require(f"cd shop && {host.require(add).rpartition('run: ')[2]}")
    assert "refused" in host.run(outsider)[1]
    assert "api stays in the mesh" in host.require("mesh compose remove -p shop && rm shop/own.yaml")


def test_runtimes_from_flags_outlast_a_reload_and_a_restart_with_another_config_file(host):
    write(host, "/etc/other.json", "{}")
    start_docker(host, {}, "--add-runtime flagged=/usr/sbin/runc --config-file /etc/other.json")
    assert "flagged is copied to /etc/other.json" in host.require("mesh workloads enable")
    for action in ("reload", "restart"):
        host.require(f"systemctl {action} docker && docker run --rm --runtime flagged busybox true")
        host.require("docker run --rm --runtime mesh -l mesh.service=job busybox true")


@pytest.mark.parametrize(
    ("settings", "flags", "step", "cause"),
    [
        ({}, "--pidfile /run/other.pid", "true", "nor another pidfile"),
        ({"default-runtime": "io.containerd.runsc.v1"}, "", "true", "cannot wrap Docker's default runtime"),
        ({}, "", "export DOCKER_HOST=unix:///root/rootless.sock", "neither rootless nor remote"),
        ({}, "", "systemctl stop docker.socket docker", "systemctl start docker"),
        ({}, "\nBindPaths=/root/shop:/etc/docker", "true", "not load"),
        ({}, "", f"""echo '{{"misspelled": 1}}' >{SETTINGS}""", "misspelled"),
    ],
    ids=["pidfile", "sandbox", "rootless", "stopped", "unread-file", "invalid-file"],
)
def test_an_engine_that_cannot_get_the_runtime_is_named_and_nothing_changes(host, settings, flags, step, cause):
    start_docker(host, settings, flags)
    status, output = host.run(f"{step}; {ADD}")
    assert status
    assert cause in output
    assert "mesh" not in host.require(f"cat {SETTINGS} shop/*")
    assert "stop" in step or host.require("systemctl is-active docker")
