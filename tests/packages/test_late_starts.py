"""The containers of an added project that start without the runtime, as `-f compose.yaml` makes them."""

import json

import pytest

from mesh.workloads.labels import COMPOSE_HOOK, COMPOSE_PROJECT, COMPOSE_SERVICE
from tests.packages.machines import COMPOSE_ROOT
from tests.packages.workload_hosts import IMAGE, workload_hosts, write

CHECK = "mesh check || true"
BARE = "cd shop && docker compose -f compose.yaml"


def page(text, first="true", **labels):
    return {
        "image": "busybox",
        "command": ["sh", "-c", f"{first}; echo {text} >index.html; exec httpd -f -p 80"],
        "stop_signal": "SIGKILL",
        "expose": [80],
        "labels": {f"mesh.{key}": value for key, value in labels.items()},
    }


def get(caller, name):
    return f"docker exec {caller}-1 timeout 20 wget -qO- {name}"


def from_the_host(container):
    return f"curl -sS -m 3 $(docker inspect -f '{{{{.NetworkSettings.Networks.shop_default.IPAddress}}}}' {container})"


@pytest.fixture(scope="module")
def host():
    with workload_hosts("host", root=COMPOSE_ROOT) as (host,):
        host.require(f"echo nameserver 127.0.0.1 >/etc/resolv.conf && systemctl restart docker && {IMAGE}")
        yield host


def add(host, running=(), **services):
    host.run("docker compose -p shop down -t 0 --remove-orphans; mesh compose remove -p shop; rm -r shop")
    host.require("mkdir shop")
    write(host, "shop/compose.yaml", json.dumps({"services": {"api": page("api"), **services}}))
    for name in running:
        host.require(f"{BARE} up -d {name}")
    host.require("cd shop && mesh compose add -override && docker compose up -d api")


def test_a_container_without_the_runtime_is_closed_and_its_first_call_succeeds(host):
    add(host, job=page("job", first="wget -qO first api"))
    host.require(f"{BARE} up -d job")
    assert host.eventually(get("shop-api", "job/first")) == "api"
    assert "connect" in host.run(from_the_host("shop-job-1"))[1]
    host.eventually(CHECK, "it joined only after its start")
    host.require("mesh intention create -deny shop-api shop-job")
    assert "403" in host.run(get("shop-api", "job"))[1]
    host.require("mesh intention delete shop-api shop-job")
    assert host.require(f"{BARE} run --rm -T job wget -qO- api").endswith("api")
    for event in ("systemctl restart mesh-workloads", "docker restart shop-job-1"):
        host.require(event)
        assert host.eventually(get("shop-api", "job")) == "job"
        assert "connect" in host.run(from_the_host("shop-job-1"))[1]

    host.require("cd shop && mesh compose remove && docker compose up -d")
    host.eventually(from_the_host("shop-job-1"), "job")
    assert host.require(get("shop-job", "api")) == "api"


def test_it_stays_closed_while_the_agent_is_down(host):
    add(host, job=page("job"))
    host.require(f"systemctl stop mesh && {BARE} up -d job")
    host.eventually(f"! {from_the_host('shop-job-1')}", "timed out")
    host.require("systemctl start mesh")
    assert host.eventually(get("shop-api", "job")) == "job"


def test_a_hook_is_closed_and_reaches_its_neighbour(host):
    add(host, job=page("job"))
    labels = f"-l {COMPOSE_PROJECT}=shop -l {COMPOSE_SERVICE}=job -l {COMPOSE_HOOK}=pre_start"
    host.require(f"docker run -d --name hook-1 --network shop_default {labels} busybox httpd -f -p 80")
    try:
        assert host.require(get("hook", "api")) == "api"
        assert "connect" in host.run(from_the_host("hook-1"))[1]
    finally:
        host.require("docker rm -f hook-1")


def test_a_container_from_before_the_command_is_left_alone_and_reaches_what_its_name_may(host):
    add(host, ("job", "limited"), job=page("job"), limited=page("limited", egress="api.example"))
    host.eventually(CHECK, "shop-job-1 started without the runtime")
    assert host.require(from_the_host("shop-job-1")) == "job"
    assert host.require(get("shop-job", "api")) == "api"
    assert "refused" in host.run(get("shop-limited", "api"))[1]
