"""An added project stays right when people edit it. The host has two running projects from 0.6.0."""

import json
import os
from pathlib import Path

import pytest

from tests.packages.machines import COMPOSE_ROOT, machines
from tests.packages.workload_hosts import IMAGE, INSTALL_STOPPED, install_release, write
from tests.support.host.needs import needs_packages

pytestmark = [needs_packages, pytest.mark.turn(0, of=3)]

UP = "docker compose up -d --remove-orphans"
CHECK = "mesh check || true"
STARTS = "docker inspect -f '{{.Id}} {{.State.StartedAt}}' $(docker ps -q)"
GUESTS = "cd shop && docker compose up -d {} && mesh compose add -override && docker compose up -d api"
REGISTRY_ONLY = """{apiVersion: networking.istio.io/v1, kind: Sidecar, metadata: {name: job},
spec: {workloadSelector: {labels: {app: shop-job}}, outboundTrafficPolicy: {mode: REGISTRY_ONLY}}}"""


def page(text, **labels):
    return {
        "image": "busybox",
        "command": ["sh", "-c", f"echo {text} >index.html; exec httpd -f -p 80"],
        "stop_signal": "SIGKILL",
        "expose": [80],
        "labels": {f"mesh.{key}": value for key, value in labels.items()},
    }


def define(host, folder, **services):
    host.require(f"mkdir -p {folder}")
    write(host, f"{folder}/compose.yaml", json.dumps({"services": services}))


def get(caller, name):
    return f"docker exec {caller}-1 timeout 20 wget -qO- {name}"


@pytest.fixture(scope="module")
def upgraded():
    with machines(["h1"], Path(os.environ["MESH_PACKAGES"]), COMPOSE_ROOT) as started:
        host = started["h1"]
        install_release(host, "fd6d0e17")
        yield host, upgrade(host)


def upgrade(host):
    """Return the containers' IDs and start times, before and after."""
    host.require(f"echo nameserver 127.0.0.1 >/etc/resolv.conf && systemctl restart docker && {IMAGE}")
    host.require("mesh init && useradd -m ann")
    callers = "old-web,old-worker,shop-web,shop-worker"
    define(host, "data", first=page("first", allow=callers), second=page("second", allow=callers))
    define(host, "old", web=page("web", upstreams="db=data-first"), worker=page("worker"))
    host.require("cd data && mesh compose add -f compose.yaml && docker compose -f compose.yaml -f *.mesh.yaml up -d")
    host.require(f"cd old && mesh compose add && {UP}")
    host.eventually(get("old-worker", "db"), "first")
    before = host.require(STARTS)
    host.require(INSTALL_STOPPED)
    host.eventually('cd /var/lib/mesh-workloads/projects && grep /root/old\\" old.json && grep /root/data\\" data.json')
    host.require(f"cd old && {UP}")
    return before, host.require(STARTS)


@pytest.fixture
def host(upgraded):
    yield upgraded[0]
    upgraded[0].run("docker compose -p shop down -t 0 --remove-orphans; mesh compose remove -p shop; rm -r shop ~ann/*")


def test_a_project_of_the_former_release_keeps_its_containers_and_calls(upgraded):
    host, (before, after) = upgraded
    assert before == after
    assert host.eventually(get("old-worker", "db web")).split() == ["first", "web"]
    host.eventually("mesh check >found; grep '[0-9] OK' found && ! grep 'the project' found")
    host.require("""sed -i 's/"first": {/"third": {"image": "busybox"}, &/' data/compose.yaml""")
    host.eventually("cat data/compose.mesh.yaml", "third")
    assert host.require("cd old && docker compose down && docker compose run --rm -T worker wget -qO- db").endswith(
        "first"
    )


def test_the_command_applies_labels_without_a_new_container_and_an_edit_does_not(host):
    define(host, "shop", web=page("web", upstreams="db=data-first"), worker=page("worker"))
    host.require(f"cd shop && mesh compose add -override && {UP} && docker compose run -T web true")
    before, web = host.require(STARTS), page("web", upstreams="db=data-second", allow="data-first")
    define(host, "shop", web=web, worker=page("worker"), new=page("new"))
    host.eventually("cat shop/compose.override.yaml", "new:")
    assert host.require(get("shop-worker", "db")) == "first"
    assert host.run("mesh intention check data-first shop-web")[0] == 1
    assert "Alias db: data-second" in host.require("cd shop && mesh compose add")
    assert host.require(STARTS) == before
    for event in ("true", "systemctl restart mesh-workloads && docker restart shop-web-1"):
        host.require(f"{event} && mesh intention check data-first shop-web")
        assert [host.require(get(caller, "db")) for caller in ("shop-web", "shop-worker")] == ["second"] * 2
    define(host, "shop", web=web, worker=page("worker", upstreams="db=data-first"))
    assert "disagree" in host.require("cd shop && mesh compose add")


def test_a_service_that_a_variable_has_taken_out_is_followed_again_when_it_returns(host):
    define(host, "shop", web=page("web") | {"runtime": "${RUNTIME:-mesh}"})
    host.require("cd shop && mesh compose add && echo RUNTIME=runc >.env")
    host.eventually("journalctl -u mesh-workloads", "project shop: web cannot join the mesh")
    host.require("rm shop/.env")
    host.eventually("mesh workloads leave -dry-run", "starts every container with `runtime: mesh` outside the mesh")


def test_a_renamed_service_joins_and_its_old_rules_are_reported(host):
    define(host, "shop", api=page("api"), job=page("job", allow="data-first"))
    host.require(f"cd shop && mesh compose add -override && {UP} && mesh intention create shop-job data-second")
    write(host, "egress.yaml", REGISTRY_ONLY)
    host.require("mesh apply -f egress.yaml")
    define(host, "shop", api=page("api"), task=page("task"))
    host.eventually(f"cd shop && {UP}")
    assert host.require("docker inspect -f {{.HostConfig.Runtime}} shop-task-1") == "mesh"
    assert host.require(get("shop-task", "api")) == "api"
    host.eventually(CHECK, "which is still in the Sidecar job, the intention shop-job => data-second")
    host.eventually("! mesh intention check data-first shop-job")
    host.require("mesh intention delete shop-job data-second && mesh delete -f egress.yaml")
    host.eventually("! mesh check | grep 'no longer has'")


def test_the_override_follows_with_only_the_permissions_of_the_owner(host):
    folder, override = "/home/ann/shop", "/home/ann/shop/compose.override.yaml"
    define(host, f"{folder}/part", web=page("web") | {"image": "busybox:${TAG:?}"})
    define(host, "/root/shop", secret=page("secret"))
    write(host, f"{folder}/compose.yaml", "include: [part/compose.yaml]")
    host.require(f"chmod 700 /root/shop && cd {folder} && chown -R ann . && TAG=latest mesh compose add")
    host.require(f"sed -i s/web/app/ {folder}/part/compose.yaml")
    assert "web" not in host.eventually(f"cat {override}", "app:")
    host.require(f"rm {override}")
    host.eventually(f"stat -c %U {override}", "ann")
    write(host, f"{folder}/compose.yaml", "include: [part/compose.yaml, /root/shop/compose.yaml]")
    host.eventually(CHECK, "Compose cannot load them as user")
    assert "secret" not in host.require(f"cat {override}")
    host.require(f"ln -sf /root/shop/compose.yaml {override}")
    host.eventually(CHECK, "Permission denied")
    host.require(f"rm {override} && chown -R root {folder} /home/ann && chmod o+w {folder}/compose.yaml")
    host.eventually(CHECK, "other users can change it")
    host.require(f"chown -R ann /home/ann && mesh compose remove -p shop && ! ls {override}")
    host.eventually("! mesh check | grep 'the project shop'")


def test_services_that_the_shell_selects_keep_their_lines(host):
    for stage in ("test", "live"):
        define(host, f"shop/{stage}", **{stage: page(stage)})
    write(host, "shop/compose.yaml", "include: ['${STAGE:-test}/compose.yaml']")
    host.require("cd shop && STAGE=live mesh compose add")
    host.eventually(CHECK, "variables of your shell")
    host.require("cd shop && STAGE=live docker compose config | grep 'runtime: mesh'")


def test_a_hook_reaches_its_neighbour_at_each_deployment(host):
    if host.require("docker compose version --short").startswith("2."):
        pytest.skip("needs Compose 5.3: set DOCKER=newest")
    web = page("web") | {"pre_start": [{"command": ["wget", "-qO-", "api"]}]}
    define(host, "shop", api=page("api"), web=web)
    host.require(f"cd shop && mesh compose add -override && {UP} api && {UP} && {UP} --force-recreate web")
    assert host.require(get("shop-api", "web")) == "web"


def test_a_named_service_admits_a_container_without_the_runtime_only_by_an_intention(host):
    define(host, "shop", api=page("api", service="named", port="80", allow="shop-job"), job=page("job"), cron=page("c"))
    host.require(GUESTS.format("job cron"))
    host.eventually(get("shop-job", "api"), "api")
    assert "refused" in host.run(get("shop-cron", "api"))[1]


def test_a_container_without_the_runtime_reaches_what_its_name_may(host):
    define(host, "shop", api=page("api"), job=page("job"), limited=page("limited", egress="api.example"))
    host.require(GUESTS.format("job limited"))
    assert host.require(get("shop-job", "api")) == "api"  # at its first attempt
    assert "refused" in host.run(get("shop-limited", "api"))[1]
    host.eventually(CHECK, "shop-job-1 started without the runtime")
    for callee in ("shop-api", "api.example"):
        host.require(f"mesh intention create -deny shop-job {callee}")
        host.eventually(f"! {get('shop-job', 'api')}", "refused")
        host.require(f"mesh intention delete shop-job {callee}")
        host.eventually(get("shop-job", "api"), "api")
    host.require("docker network connect data_default shop-job-1 && docker commit shop-job-1 posing")
    assert "refused" in host.run(get("shop-job", "first"))[1]
    assert "refused" in host.run("docker run --rm --network shop_default posing wget -qO- api")[1]
    for event in (
        "docker restart shop-api-1",
        "systemctl stop mesh; systemctl restart mesh-workloads",
        "systemctl start mesh",
    ):
        assert host.require(f"{event} >/dev/null; {get('shop-job', 'api')}") == "api"
