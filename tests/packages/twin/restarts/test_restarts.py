"""Restarting a service's only instance fails no new call, and Mesh harms no busy or idle server. See .ci/README.md."""

import os
import time
from collections import Counter, defaultdict
from itertools import product
from pathlib import Path
from statistics import median

import pytest

from tests.packages.machines import COMPOSE_ROOT, machines
from tests.packages.twin.cases import in_both_forms
from tests.packages.twin.deployment import concurrently, released_deb
from tests.packages.twin.events import ACTIONS, PARTS, Action
from tests.packages.twin.restarts.callers import CADDY, OLD, calling, parse, program, wait_until_served
from tests.packages.twin.restarts.services import CALLERS, IDLE, OLD_CLIENT, REDEPLOYED, STATE, USUAL_START, Services
from tests.packages.twin.stack import CLIENT, HOSTS, MESH, PLAIN, SIDES
from tests.packages.twin.table import RESULTS, Counts, Row, check
from tests.packages.workload_hosts import PREVIOUS_RELEASE
from tests.support.agents.processes import wait_until
from tests.support.host.needs import needs_packages
from tests.support.host.sizes import sized

pytestmark = needs_packages

ROUNDS = int(os.environ.get("TWIN_ROUNDS", sized(20)))
IDLE_S = 30 * ROUNDS
BURST = 2000
COMMAND_LATER_S_MAX = 1.0
CRASH_LATER_S_MAX = 2.0
REDEPLOY = Action(on_containers=ACTIONS["redeploy"].on_containers, on_units=ACTIONS["restart"].on_units)


@pytest.fixture(scope="module")
def services(shared_deployment):
    shared_deployment.close()  # it would compete for the CPU
    with machines((*HOSTS, OLD_CLIENT), Path(os.environ["MESH_PACKAGES"]), COMPOSE_ROOT) as hosts:
        deployed = Services(hosts, [])
        try:
            deployed.set_up(released_deb(PREVIOUS_RELEASE))
            yield deployed
        finally:
            deployed.save_logs(RESULTS / "restarts")


def play(services, action, names):
    """Run an action for each service on both sides concurrently, and return the duration of each command."""
    durations = {}

    def run(probe):
        side, name = probe
        started_s = time.monotonic()
        services.host_of(name).require(*action.commands(side, [name], REDEPLOYED))
        durations[probe] = time.monotonic() - started_s

    for name in names:
        concurrently(run, product(SIDES, [name]))
    return durations


def failed(calls):
    return sum(bool(call.error) for call in calls)


def failures(step, plain, mesh, allowed=0):
    errors = Counter(call.error for call in mesh if call.error)
    faults = [f"{count} times {error}" for error, count in errors.most_common(3)] if failed(mesh) > allowed else []
    return Counts(step=step, plain=f"{failed(plain)}/{len(plain)}", mesh=f"{failed(mesh)}/{len(mesh)}", faults=faults)


def delay(step, seconds, later_s_max):
    later_s = max(0.0, seconds[MESH] - seconds[PLAIN])
    faults = [f"over {later_s_max:g} s later"] * (later_s > later_s_max)
    return Row(step=step, plain_s=seconds[PLAIN], mesh_s=seconds[MESH], later_s=later_s, faults=faults)


def duplicates(services, name):
    posts = {side: services.host_of(name).path(f"{STATE}/{side}-{name}.posts").read_text().split() for side in SIDES}
    plain, mesh = (len(posts[side]) - len(set(posts[side])) for side in (PLAIN, MESH))
    return Counts(step=f"{name}: duplicate POSTs", plain=plain, mesh=mesh, faults=["delivered twice"] * bool(mesh))


@in_both_forms(
    "has_server", {"redeployments": (True,), "redeployments-no-server": (False,)}, turns=2, timed_turns=2, first=1
)
def test_a_redeployment_fails_no_new_call(services, report, request, has_server, is_timed):
    """Calls are held for 10 s, so a start that takes longer on a busy machine fails some."""
    remote = [name for name, app in REDEPLOYED.items() if app.host != CLIENT]
    durations = defaultdict(list)
    methods = ("get", "post")  # Caddy 2.6 loses a request's body when it retries
    with calling(services, [*product(SIDES, REDEPLOYED), *product([OLD], remote), *product([CADDY], methods)]) as calls:
        if not has_server:
            request.addfinalizer(lambda: services.hosts[CLIENT].eventually("mesh intention list"))
            request.addfinalizer(lambda: PARTS["server_link"].set_missing(services.server, False))
            PARTS["server_link"].set_missing(services.server, True)
        for _ in range(ROUNDS):
            for probe, seconds in play(services, REDEPLOY, REDEPLOYED).items():
                durations[probe].append(seconds)
            wait_until_served(calls)
    rows = [duplicates(services, name) for name, app in REDEPLOYED.items() if app.protocol == "http"]
    timed_rows = [
        failures(f"beside Caddy's {name.upper()}s", calls[CADDY, name], calls[MESH, "gunicorn"]) for name in methods
    ]
    for name in REDEPLOYED:
        plain, medians = calls[PLAIN, name], {side: median(durations[side, name]) for side in SIDES}
        assert failed(plain) >= ROUNDS, f"{name} was not restarted"
        timed_rows.append(failures(f"{name}: failed", plain, calls[MESH, name]))
        if name in remote:
            timed_rows.append(failures(f"{name}: failed, {OLD}", plain, calls[OLD, name]))
        timed_rows.append(delay(f"{name}: command", medians, COMMAND_LATER_S_MAX))
    check(report, rows + timed_rows * is_timed)


@pytest.mark.timing
@pytest.mark.parametrize("count", [BURST], ids=["burst"])
def test_no_connection_fails_beside_four_busy_processes(services, report, request, count):
    client, calls, seconds = services.hosts[CLIENT], {}, {}
    with calling(services, list(product(SIDES, ["redis"]))):
        client.require("for n in 1 2 3 4; do systemd-run --unit=busy-$n sh -c 'while :; do :; done'; done")
        request.addfinalizer(lambda: client.require("systemctl stop 'busy-*'"))
    for side in SIDES:
        url = services.url(side, "redis")
        lines = client.require(f"{program(CLIENT, url)} burst {url} {count}").splitlines()
        calls[side] = [parse(line)[1] for line in lines if line.startswith("[")]
        seconds[side] = calls[side][count - 1].ended_s - calls[side][0].started_s
    waited = Row(step="last response", plain_s=seconds[PLAIN], mesh_s=seconds[MESH], faults=[])
    check(report, [failures("failed", calls[PLAIN], calls[MESH]), waited])


@in_both_forms(
    "action, start, wait_s_max",
    {
        "optional-cache-slow": (REDEPLOY, "sleep 25", 12),
        "optional-cache-stopped": (Action(on_containers="docker compose stop NAMES && sleep 12"), "", 5),
    },
    timed_turns=1,
)
def test_a_site_does_not_wait_long_for_its_cache(services, report, request, action, start, wait_s_max, is_timed):
    request.addfinalizer(lambda: services.set_start(USUAL_START))
    with calling(services, list(product(SIDES, ["site", "redis"]))) as calls:
        services.set_start(start)
        play(services, action, ["redis"])
        play(services, Action(on_containers="docker compose up -d NAMES"), ["redis"])
        wait_until_served(calls)
    longest = {side: max(call.ended_s - call.started_s for call in calls[side, "site"]) for side in SIDES}
    pages = failures("failed pages", calls[PLAIN, "site"], calls[MESH, "site"])
    check(report, [pages] + [delay("slowest page", longest, wait_s_max)] * is_timed)


@pytest.mark.timing
@pytest.mark.parametrize("names", [("gunicorn", "redis", "unit")], ids=["crashing-successor"])
def test_held_calls_fail_when_the_successor_exits(services, report, request, names):
    request.addfinalizer(lambda: play(services, REDEPLOY, names))
    request.addfinalizer(lambda: services.set_start(USUAL_START))
    exits = {
        (side, name): services.host_of(name).path(f"{STATE}/{side}-{name}.exits") for side in SIDES for name in names
    }
    with calling(services, list(exits)) as calls:
        services.set_start("sleep 3; date +%s.%N >>$OWN.exits; exit 1")
        play(services, REDEPLOY, names)
        wait_until(lambda: all(path.exists() for path in exits.values()), timeout_s=60)
        time.sleep(8)  # Docker restarts its containers, and such a crash loop must hold no call either
    rows = []
    for name in names:
        exited_s = float(exits[MESH, name].read_text().split()[0])
        wait_s = max(call.ended_s - max(exited_s, call.started_s) for call in calls[MESH, name])
        was_held = any(call.started_s + 1 < exited_s < call.ended_s for call in calls[MESH, name])
        faults = ["no call was held"] * (not was_held) + ["held too long"] * (wait_s > CRASH_LATER_S_MAX)
        rows.append(Row(step=f"{name}: wait after exit", mesh_s=wait_s, faults=faults))
    check(report, rows)


@pytest.mark.parametrize("seconds", [IDLE_S], ids="idle-{}s".format)
def test_mesh_causes_no_line_in_a_log(services, report, seconds):
    time.sleep(max(0.0, services.idle_since_s + seconds - time.time()))
    rows = []
    for name in IDLE:
        plain, mesh = (services.log(side, name)[services.first_lines[side, name] :] for side in (PLAIN, MESH))
        rows.append(Counts(step=f"{name}: lines", plain=len(plain), mesh=len(mesh), faults=mesh[len(plain) :][:1]))
    check(report, rows)
    for name, app in IDLE.items():  # a probe would have been logged
        before = services.log(MESH, name)
        probe = f"bash -c 'sleep 1 </dev/tcp/{MESH}-{name}/{app.port}'"
        services.hosts[CLIENT].require(f"mesh service run {CALLERS[CLIENT]} {probe}")
        wait_until(lambda name=name, before=before: len(services.log(MESH, name)) > len(before), interval_s=0.5)
