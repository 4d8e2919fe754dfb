"""Starts of containers and units while a part of Mesh is missing, with real Docker, Podman and systemd."""

import time

import pytest

from tests.packages.machines import COMPOSE_ROOT
from tests.packages.workload_hosts import IMAGE, PODMAN, workload_hosts, write, write_unit
from tests.support.host.needs import needs_packages

pytestmark = pytest.mark.turn(2, of=3)

RUN = {"docker": "docker run", "podman": PODMAN}
# `systemctl start` of a unit in the mesh would otherwise start root's process.
KEEP_DOWN = """mkdir -p /etc/systemd/system/{0}.service.d
printf '[Unit]\\nConditionPathExists=!/srv/down-{0}\\n' >/etc/systemd/system/{0}.service.d/down.conf
touch /srv/down-{0} && systemctl daemon-reload && systemctl stop {0}"""
BRING_BACK = "rm /srv/down-{0} && systemctl start {0}"
PROJECT = """
x-page: &page {image: busybox, environment: [VERSION], restart: always, stop_signal: SIGKILL, expose: [80]}
services:
  db:
    <<: *page
    command: sh -c 'echo version $$VERSION >index.html; exec httpd -f'
    healthcheck: {test: [CMD, "true"], interval: 1s, retries: 2}
  web: {<<: *page, command: httpd -f, depends_on: {db: {condition: service_healthy}}}
  front: {<<: *page, command: httpd -f, depends_on: [web]}
"""


@pytest.fixture(scope="module")
def cluster():
    with workload_hosts("server", "app") as (server, app):
        app.require("mkdir /var/lib/mesh-workloads && mount -t tmpfs -o size=1m tmpfs /var/lib/mesh-workloads")
        app.require(f"systemctl start docker && {IMAGE} && podman import image.tar busybox && mesh workloads enable")
        yield server, app


@pytest.fixture
def app(cluster):
    cluster[1].require("rm -rf /srv/started && mkdir /srv/started")
    yield cluster[1]
    cluster[1].run("docker rm -f $(docker ps -aq); podman rm -aft0")


def run(engine, name, flags="", service="web"):
    """Return the command for a container that leaves a file when its program runs."""
    program = f"sh -c 'touch /started/{engine}-{name}; exec httpd -f'"
    common = f"-d --name {name} --runtime mesh -l mesh.service={service} -v /srv/started:/started"
    return f"{RUN[engine]} {common} {flags} busybox {program}"


def concurrently(*commands):
    return (
        "".join(f'({command}) & pids="$pids $!"; ' for command in commands) + "for p in $pids; do wait $p || exit; done"
    )


def wait_for_starts(app, *names):
    began = time.monotonic()
    app.eventually(f"cd /srv/started && ls {' '.join(names)}")
    print(f"{names} have started after {time.monotonic() - began:.1f} s")
    assert set(app.require("ls /srv/started").split()) == set(names)


@pytest.mark.parametrize("part", ["mesh", "mesh-workloads"])
def test_a_start_waits_for_a_missing_part_unless_the_container_is_stopped_or_removed(app, part):
    for engine in RUN:
        app.require(run(engine, "crashed", "--restart on-failure:1"))
    wait_for_starts(app, "docker-crashed", "podman-crashed")
    app.require(f"rm /srv/started/* && {KEEP_DOWN.format(part)}")
    checked = "-l mesh.port=80 --health-cmd true --health-interval 2s --health-retries 1"
    app.require(
        concurrently(
            *(f"kill -9 $({engine} inspect -f '{{{{.State.Pid}}}}' crashed)" for engine in RUN),
            *(run(engine, "new", checked) for engine in RUN),
            *(
                f"{run(engine, 'stopped', '--restart always --stop-signal WINCH')} && {engine} stop -t 999 stopped"
                for engine in RUN
            ),
            *(f"{run(engine, 'removed', '--restart always')} && {engine} rm -f removed" for engine in RUN),
        )
    )
    for engine in RUN:
        app.eventually(f"{engine} logs crashed", "the start is deferred")
        app.require(f"{engine} kill --signal USR1 new")
        assert app.run(f"{engine} exec new touch /started/exec")[0]
    ping = "docker run --rm --network container:new busybox ping -c1 -W1 127.0.0.1"
    assert app.run(ping)[0]
    assert app.require("systemctl try-restart mesh-workloads; ls /srv/started") == ""

    app.require(BRING_BACK.format(part))
    wait_for_starts(app, "docker-crashed", "docker-new", "podman-crashed", "podman-new")
    app.require(f"{ping} && mesh intention create -replace web web")
    for engine in RUN:
        app.eventually(f"{engine} exec crashed wget -qO- http://web/etc/passwd", "root")
    app.eventually("! (mesh check || true) | grep 'not in the mesh'")


def test_a_deferred_container_that_has_to_lose_a_capability_is_started_again(app):
    app.require(KEEP_DOWN.format("mesh-workloads"))
    app.require(run("docker", "limited", "-l mesh.egress=shop.example", "limited"))
    app.require(BRING_BACK.format("mesh-workloads"))
    wait_for_starts(app, "docker-limited")
    assert "NET_RAW" in app.require("docker logs limited")


def test_a_rejected_container_with_a_restart_policy_starts_after_the_grant(cluster, app):
    cluster[0].require("mesh service revoke '*=app' && mesh service grant web=app late=server")
    for engine in RUN:
        for name, policy in (("kept", "on-failure:1"), ("once", "no")):
            status, output = app.run(run(engine, name, f"--restart {policy}", "late"))
            assert (bool(status), "mesh service grant" in output) == (True, True), output
    app.require("systemctl restart mesh-workloads")
    cluster[0].require("mesh service grant late=app '*=app'")
    wait_for_starts(app, "docker-kept", "podman-kept")


def add_unit(app, name, settings="", flags=""):
    write_unit(app, name, f"ExecStart=sh -c 'touch /srv/started/%N; exec sleep 1d'\n{settings}")
    app.require(f"mesh service add {name} -unit {name} {flags}")


def test_a_units_start_is_repeated_when_roots_process_returns_unless_the_unit_is_stopped(app):
    patient, limited = "Restart=always\nRestartSec=1h", "Restart=always\nStartLimitInterval=1h\nStartLimitBurst=1"
    units = {"plain": "", "patient": patient, "spent": limited, "stopped": patient, "cancelled": ""}
    for name, settings in units.items():
        add_unit(app, name, settings)
    app.require(f"{KEEP_DOWN.format('mesh-workloads')} && systemctl start --no-block {' '.join(units)}")
    app.eventually("systemctl show -P SubState cancelled", "start-pre")
    app.require("systemctl stop cancelled")
    app.eventually("systemctl show -P SubState plain patient spent stopped | xargs", "failed auto-restart failed auto-")
    app.require(f"systemctl stop stopped && {BRING_BACK.format('mesh-workloads')}")
    app.eventually('test -z "$(ls /run/mesh-workloads/missed-starts)"')
    wait_for_starts(app, "plain", "patient", "spent")


def test_a_known_unit_starts_with_its_earlier_names_on_a_full_disk(app):
    add_unit(app, "known")
    app.require("mesh service run known true && cp /etc/hosts hosts")
    app.run("cat /dev/zero >/var/lib/mesh-workloads/filler")
    try:
        app.require("seq -f '192.0.2.1 host%g' 500 >>/etc/hosts && systemctl restart mesh-workloads")
        app.require("systemctl start known && mesh service run known true")
        app.eventually("mesh check || true", "cannot write its names")
        assert "host1" not in app.require("cat /var/lib/mesh-workloads/hosts/known")
    finally:
        app.require("rm /var/lib/mesh-workloads/filler")
    app.eventually("cat /var/lib/mesh-workloads/hosts/known", "host500")
    app.require("cp hosts /etc/hosts")


def test_a_service_is_removed_without_a_server_and_its_rules_once_one_returns(cluster, app):
    add_unit(app, "leaving", flags="-port 8001 -callers web")
    app.require("mesh service add listed -port 8002")
    cluster[0].require("mesh intention check web leaving && systemctl stop mesh")
    try:
        for name in ("leaving", "listed"):
            print(output := app.require(f"time mesh service remove {name}"))
            assert (f"the cluster keeps the rules of {name}" in output, "this host keeps" in output) == (True, False)
        assert "8001" not in app.require("nft list ruleset")
    finally:
        cluster[0].require("systemctl start mesh")
    app.eventually('test -z "$(ls /etc/mesh.d/removals)"')
    assert cluster[0].run("mesh intention check web leaving")[1].startswith("Denied")


@needs_packages
def test_a_project_with_dependencies_returns_after_a_redeployment_or_a_reboot_in_an_outage():
    with workload_hosts("host", root=COMPOSE_ROOT) as (host,):

        def bring_back(part):
            host.require(BRING_BACK.format(part))
            began = time.monotonic()
            host.eventually("docker exec root-front-1 wget -qO- db", "version 2")
            print(f"calls work {time.monotonic() - began:.1f} s after the return of {part}")

        write(host, "compose.yaml", PROJECT)
        host.require(f"systemctl enable --now docker && {IMAGE} && mesh compose add && docker compose up -d")
        host.require(KEEP_DOWN.format("mesh"))
        assert "unhealthy" in host.run("VERSION=2 docker compose up -d")[1]
        bring_back("mesh")

        host.require(KEEP_DOWN.format("mesh-workloads"))
        host.reboot()
        host.eventually("docker logs root-front-1", "the start is deferred")
        bring_back("mesh-workloads")

        output = host.require("mesh compose remove")
        assert ("record of root-db" in output, "Warning" in output) == (True, False), output


@needs_packages
def test_a_project_gains_and_loses_services_without_a_server_and_keeps_them_after_a_restore():
    with workload_hosts("server", "app", root=COMPOSE_ROOT, grant="") as (server, app):
        write(app, "compose.yaml", PROJECT)
        app.require(f"systemctl enable --now docker && {IMAGE} && mesh compose add && docker compose up -d")
        server.require("mesh snapshot save early.snap && systemctl stop mesh")
        edited = PROJECT.replace("front:", "fresh:").replace(", depends_on: [web]", "")
        write(app, "compose.yaml", edited.replace("{db: {condition: service_healthy}}", "[fresh]"))
        assert "no server responds" in app.require("mesh compose add")
        app.require("VERSION=2 docker compose up -d --remove-orphans")
        app.eventually("docker exec root-web-1 wget -qO- db", "version 2")
        assert "no record of root-fresh" in app.require("docker logs root-fresh-1")
        server.require("systemctl start mesh")
        app.eventually("docker exec root-fresh-1 wget -qO- db", "version 2")
        server.require("mesh snapshot restore early.snap")
        server.eventually("mesh catalog services", "root-fresh")
