"""A restart neither repeats, loses nor misdirects a write. See .ci/README.md."""

import math
import os
import shlex
import subprocess
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import msgspec
import pytest

from tests.packages.machines import COMPOSE_ROOT, machines
from tests.packages.twin.cases import in_both_forms
from tests.packages.twin.deployment import IMAGE, REPAIR_S, Deployment, concurrently
from tests.packages.twin.events import PARTS
from tests.packages.twin.restarts.services import CALLERS, PROGRAMS, STATE, container
from tests.packages.twin.restarts.writers import KINDS
from tests.packages.twin.stack import CLIENT, HOSTS, MESH, OTHER_CLIENT, PLAIN, SIDES, App, compose_file
from tests.packages.twin.table import RESULTS, Counts, check
from tests.packages.workload_hosts import INSTALL, write, write_unit
from tests.support.agents.processes import wait_until
from tests.support.host.needs import needs_packages

pytestmark = needs_packages

LOST_S_MAX = 1.0
NEAR = "neighbour"  # its senders run in a container beside it, and dial its own address
WRITERS = f"python3 {PROGRAMS}/writers.py"
START = f". {STATE}/start; exec"
REDIS = f"mkdir -p $$OWN; {START} redis-server --protected-mode no --appendonly yes --dir $$OWN"
ONLY_V1 = f"""Kind = "service-resolver"
Name = "{MESH}-store"
DefaultSubset = "v1"
Subsets = {{ v1 = {{ Filter = "Service.Meta.version == v1" }} }}"""


def server(name, port, protocol="http", host=OTHER_CLIENT, labels=(), **fields):
    script = f"{START} {WRITERS} serve {protocol} {port}"
    app = container(name, host, port, protocol, script, stop_signal="SIGINT", **fields)
    app.container["labels"].update(labels)
    return app


def checks_other(name, host, other, prefix=f"{MESH}-"):
    healthcheck = {"test": f"curl -fsm 2 http://{prefix}{other}/", "interval": "5s", "retries": 100}
    return server(name, 80, host=host, labels={"mesh.allow": f"{MESH}-{other}"}, healthcheck=healthcheck)


APPS = {
    "store": server("store", 80, labels={"mesh.meta.version": "v1"}),
    "store-v2": server("store-v2", 80, labels={"mesh.meta.version": "v2", "mesh.service": f"{MESH}-store"}),
    "redis": container("redis", OTHER_CLIENT, 6379, "redis", REDIS),
    "sink": server("sink", 514, "line"),
    NEAR: server(NEAR, 515, "line", labels={"mesh.allow": f"{MESH}-redis"}),
    "unit": App(host=OTHER_CLIENT, port=2003, protocol="line"),
}
PLAIN_V2 = {"store-v2": server("store-v2", 81)}  # without a route, a published port selects the version
MUTUAL = {
    "ping": checks_other("ping", CLIENT, "pong"),
    "pong": checks_other("pong", OTHER_CLIENT, "ping"),
    "left": checks_other("left", CLIENT, "right", ""),
    "right": checks_other("right", CLIENT, "left", ""),
}


class Write(msgspec.Struct, frozen=True, kw_only=True):
    """A write that has succeeded for its sender, with the start and the end of each attempt."""

    url: str
    variant: int
    id: str
    attempts: list[tuple[float, float]]


class Stores(Deployment):
    """Three hosts. The servers of APPS run on `host`."""

    def set_up(self, deb=None):
        self.host = self.hosts[OTHER_CLIENT]
        prepare = f"echo nameserver 127.0.0.1 >/etc/resolv.conf && install -dm 1777 {STATE} && touch {STATE}/start"
        concurrently(lambda host: host.require(f"{prepare} && {INSTALL}"), self.hosts.values())
        self.server.require(f"mesh init -address {self.server.address}")
        concurrently(self._join, (CLIENT, OTHER_CLIENT))
        grants = " ".join(f"{MESH}-{name}={app.host}" for name, app in (APPS | MUTUAL).items())
        write(self.server, "v1.hcl", ONLY_V1)
        self.server.require(f"mesh service grant {grants} {CALLERS[CLIENT]}={CLIENT} && mesh config write v1.hcl")
        concurrently(self._start_apps, (self.hosts[CLIENT], self.host))
        write(self.host, f"{PLAIN}/compose.yaml", compose_file(PLAIN, OTHER_CLIENT, APPS | PLAIN_V2))
        for side in SIDES:
            command = f"sh -ec '{START} {WRITERS} serve line {APPS['unit'].host_port(side)}'"
            write_unit(self.host, f"{side}-unit", f"ExecStart={command}\nEnvironment=POSTS={STATE}/{side}-unit.posts")
        self.host.require(f"mesh service add {MESH}-unit -port 2003 -unit {MESH}-unit -callers {CALLERS[CLIENT]}")
        self.play("docker compose up -d && systemctl start SIDE-unit")

    def _start_apps(self, host):
        host.require(f"{IMAGE} && mkdir {MESH} {PLAIN}")
        write(host, f"{MESH}/compose.yaml", compose_file(MESH, host.name, APPS | MUTUAL))
        host.require(f"cd {MESH} && mesh compose add && docker compose up -d")

    def play(self, command, start=""):
        """Run a command on both sides. The servers that it starts begin with the shell commands `start`."""
        write(self.host, f"{STATE}/start", start)
        concurrently(lambda side: self.host.require(f"cd {side} && {command.replace('SIDE', side)}"), SIDES)

    def url(self, side, name):
        app = APPS[name]
        if name == NEAR:
            return f"line://{side}-{name}-1:{app.port}"
        return f"{app.protocol}://{self.host.address if side == PLAIN else f'{side}-{name}'}:{app.host_port(side)}"

    def executed(self, side, name):
        if name == "redis":
            return Counter(self.host.require(f"docker exec {side}-redis-1 redis-cli lrange writes 0 -1").split())
        return Counter(self.host.require(f"touch {STATE}/{side}-{name}.posts && cat $_").split())


@pytest.fixture(scope="module")
def stores(shared_deployment):
    shared_deployment.close()  # it would compete for the CPU
    with machines(HOSTS, Path(os.environ["MESH_PACKAGES"]), COMPOSE_ROOT) as hosts:
        deployed = Stores(hosts, [])
        try:
            deployed.set_up()
            yield deployed
        finally:
            deployed.save_logs(RESULTS / "writes")


@contextmanager
def writing(stores, names, *, has_server=True):
    """Run senders from before the block until after it, and yield the growing list of their writes."""
    writes, client = [], stores.hosts[CLIENT]
    probes = [(side, name) for side in SIDES for name in names]
    senders = {(stores.url(*probe), variant) for probe in probes for variant in KINDS[APPS[probe[1]].protocol][1]}

    def wait_until_executed():
        since_s = time.time()

        def failing():
            recent = [write for write in writes if write.attempts[0][0] > since_s]
            executed = set().union(*(stores.executed(*probe) for probe in probes if probe[1] != "redis"))
            return senders - {(one.url, one.variant) for one in recent if one.id in executed or "redis" in one.url}

        wait_until(lambda: not failing(), timeout_s=REPAIR_S, interval_s=1, why=lambda: str(failing()))

    def collect(process):
        with process:
            for line in process.stdout:
                writes.append(msgspec.json.decode(line, type=Write))

    with ThreadPoolExecutor() as pool, ExitStack() as cleanup:
        for side in SIDES:
            host, runner = client, f"mesh service run {CALLERS[CLIENT]}" * (side == MESH)
            if NEAR in names:
                host, runner = stores.host, f"docker exec -i {side}-redis-1"
            arguments = [
                *host.enter,
                *shlex.split(f"{runner} {WRITERS} send"),
                *(stores.url(side, name) for name in names),
            ]
            process = subprocess.Popen(arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            cleanup.enter_context(process.stdin)
            pool.submit(collect, process)
        wait_until_executed()
        if not has_server:
            for host in (client, stores.host):
                cleanup.callback(host.eventually, "mesh intention list")
            cleanup.callback(PARTS["server_link"].set_missing, stores.server, False)
            PARTS["server_link"].set_missing(stores.server, True)
        writes.clear()
        yield writes
        wait_until_executed()
    time.sleep(1)  # for the last one-way messages


def compare(stores, writes, name, lost_s_max=0.0):
    """Return the rows for one service: the writes that were retried, executed again, and never executed."""
    retried, repeated, lost = {}, {}, {}
    for side in SIDES:
        executed, own = stores.executed(side, name), [write for write in writes if write.url == stores.url(side, name)]
        retried[side] = f"{sum(len(write.attempts) > 1 for write in own)}/{len(own)}"
        repeated[side] = [f"{executed[write.id]} times: {write}" for write in own if executed[write.id] > 1]
        lost[side] = [write.attempts[-1][0] for write in own if not executed[write.id]]
    lost_s = max(lost[MESH], default=0) - min(lost[MESH], default=0)
    losses = [f"those of {lost_s:.1f} s"] if lost[MESH] and lost_s >= lost_s_max else []
    repeats = repeated[MESH][len(repeated[PLAIN]) :]
    return [
        Counts(step=f"{name}: retried", plain=retried[PLAIN], mesh=retried[MESH], faults=[]),
        Counts(step=f"{name}: repeated", plain=len(repeated[PLAIN]), mesh=len(repeated[MESH]), faults=repeats),
        Counts(step=f"{name}: lost", plain=len(lost[PLAIN]), mesh=len(lost[MESH]), faults=losses),
    ]


RESTART_SINKS = "systemctl restart SIDE-unit && docker compose up -d --force-recreate sink"
START_SINKS = f"systemctl start SIDE-unit && docker compose up -d sink {NEAR}"
FAILED_RESTARTS = {
    f"{event}-one-way-failed-{name}": (name, event == "crash")
    for name in ("sink", "unit", NEAR)
    for event in ("stop", "crash")
}


@in_both_forms("name, crashes", FAILED_RESTARTS, turns=3, timed_turns=3, first=1)
def test_a_failed_restart_loses_at_most_a_second_of_messages(stores, report, name, crashes, is_timed):
    verb = "restart" if crashes else "stop"
    with writing(stores, [name]) as writes:
        command = f"docker compose {verb} {name}" if name != "unit" else f"systemctl {verb} SIDE-unit"
        stores.play(f"{command} && sleep 7", start="sleep 4; exit 1")
        stores.play(START_SINKS)
    check(report, compare(stores, writes, name, LOST_S_MAX if is_timed else math.inf))


@pytest.mark.timing
def test_two_services_whose_checks_call_each_other_do_not_wait_for_each_other(stores):
    def restart(name):
        host, since_s = stores.hosts[MUTUAL[name].host], int(time.time())
        write(host, f"{STATE}/start", "sleep 3")
        host.require(f"docker restart {MESH}-{name}-1")
        ends = f"journalctl -u mesh --since=@{since_s} | grep 'stopped holding calls to {MESH}-{name} '"
        host.eventually(ends)
        assert "its successor is ready" in host.require(ends)

    for name, app in MUTUAL.items():
        stores.hosts[app.host].eventually(f"docker ps --filter health=healthy | grep {name}")
    concurrently(restart, MUTUAL)


@pytest.mark.parametrize("has_server", [True, False], ids=["writes", "writes-no-server"])
def test_each_write_is_executed_once_and_by_the_version_of_its_route(stores, report, has_server):
    names = "store", "redis", "sink", "unit"
    with writing(stores, names, has_server=has_server) as writes:
        v2_first = "case $OWN in *-v2) ;; *) sleep 6; esac"
        stores.play("docker compose up -d --force-recreate store store-v2 redis && sleep 8", start=v2_first)
        stores.play(RESTART_SINKS, start="sleep 12")
    plain, mesh = (stores.executed(side, "store-v2").total() for side in (PLAIN, MESH))
    misdirected = Counts(step="executed by v2", plain=plain, mesh=mesh, faults=["against the route"] * bool(mesh))
    check(report, [*(row for name in names for row in compare(stores, writes, name)), misdirected])
