"""Whatever works without Mesh works with it, seconds later and with no command. .ci/README.md has the limits.

A test's parameter ID names its rows in the table, and the folder of its logs. A case that ends in `-timed` asserts
the limits in seconds too.
"""

import os
import random

from tests.packages.twin.cases import in_both_forms
from tests.packages.twin.deployment import DAY_S, RENEWAL_AGE_S_MAX, REPAIR_S
from tests.packages.twin.events import ACTIONS, PARTS, SERVER_POWER, time_passes
from tests.packages.twin.stack import ALLOWED, CLIENT, DENIED, MESH, OTHER_CLIENT, REVOKED_APPS, apps_on, hosts_of
from tests.packages.workload_hosts import PREVIOUS_RELEASE
from tests.support.host.seeds import run_seed

SEQUENCES = int(os.environ.get("TWIN_SEQUENCES", "2"))
DEFAULT_DAYS = 14


def pairs():
    """Return all pairs, ordered so that each turn has every part and every action."""
    actions = list(ACTIONS)
    return {
        f"{part}-{action}": (part, action)
        for index, part in enumerate(PARTS)
        for action in (actions[(index + turn) % len(actions)] for turn in range(len(actions)))
    }


@in_both_forms("action", {f"control-{action}": (action,) for action in ACTIONS}, turns=6, first=3)
def test_an_action_with_no_part_missing(twin, action):
    twin.play(action)
    twin.finish()


@in_both_forms("part, action", pairs(), turns=len(ACTIONS), timed_turns=len(ACTIONS), first=3)
def test_an_action_while_a_part_is_missing(twin, part, action):
    twin.remove(PARTS[part])
    twin.play(action, host=PARTS[part].actions_host)
    twin.finish()


@in_both_forms("part", {f"{name}-rejected": (name,) for name, part in PARTS.items() if part.is_needed}, turns=2)
def test_a_rejected_start_is_repeated(twin, part):
    twin.remove(PARTS[part])
    twin.play("restart", absence_s=60)
    twin.finish()


@in_both_forms("number", {f"sequence-{number}": (number,) for number in range(SEQUENCES)}, turns=2, first=2)
def test_random_actions_while_more_and_more_is_missing(twin, number):
    rng = random.Random(f"{run_seed()}/{number}")
    for part, action in zip(rng.sample(list(PARTS), 4), rng.sample(list(ACTIONS), 4), strict=True):
        host = rng.choice((CLIENT, CLIENT, OTHER_CLIENT))
        apps = () if ACTIONS[action].on_host else [rng.choice(apps_on(host))]
        twin.remove(PARTS[part])
        twin.play(f"no {part}: {action}", ACTIONS[action], host=host, apps=apps)
    twin.finish()


def withdraw_and_stop_server(twin, denied, revoked=()):
    """Remove access while OTHER_CLIENT is cut off. It then keeps calling, so only the callee can reject its calls."""
    deployed = twin.deployed
    deployed.hosts[OTHER_CLIENT].network.set_link(is_connected=False)
    for name in revoked:
        deployed.server.require(f"mesh service revoke {MESH}-{name}={REVOKED_APPS[name].host}")
        deployed.forbidden.add((name, "api"))
    deployed.deny(denied)  # it waits for the hosts that it can reach
    twin.remove(SERVER_POWER)
    deployed.hosts[OTHER_CLIENT].network.set_link(is_connected=True)


@in_both_forms("route", {"withdrawal": (("stock", "api"),)}, first=1)
def test_a_deny_on_a_full_disk_outlasts_a_boot_without_the_server(twin, route):
    twin.remove(PARTS["client_disk"])
    withdraw_and_stop_server(twin, route)
    twin.play("reboot")
    twin.restore_all()
    twin.deployed.allow(route)
    twin.finish()


@in_both_forms("days", {f"outage-{days}d": (days,) for days in (DEFAULT_DAYS, 30)}, turns=2, first=4)
def test_only_allowed_calls_work_at_the_end_of_the_tolerated_time(twin, days):
    deployed = twin.deployed
    if days != DEFAULT_DAYS:
        deployed.server.require(f"mesh connect ca outage-tolerance {days}d")
    deployed.pass_time(RENEWAL_AGE_S_MAX)
    deployed.wait_until_repaired()  # all certificates are new
    for name in REVOKED_APPS:
        deployed.add_unit(MESH, name)
        deployed.allow((name, "api"))
    deployed.allow(("stock", "web"))
    withdraw_and_stop_server(twin, ("stock", "web"), REVOKED_APPS)
    # The certificates get as old as if the server had stopped just before their latest time of renewal.
    twin.play(f"{days} days", time_passes(RENEWAL_AGE_S_MAX + days * DAY_S))
    twin.play("reboot", host=OTHER_CLIENT)
    twin.play("reboot")
    twin.play("redeploy", apps=["web"])
    twin.restore_all()
    for name, app in REVOKED_APPS.items():
        deployed.hosts[app.host].require(f"systemctl disable --now {MESH}-{name} && mesh service remove {MESH}-{name}")
        deployed.forbidden.remove((name, "api"))
    deployed.server.require(f"mesh connect ca outage-tolerance {DEFAULT_DAYS}d")
    twin.finish()


@in_both_forms("days", {"outage-400d": (400,)}, turns=2, first=3)
def test_local_calls_outlast_all_certificates_and_the_rest_returns_with_the_server(twin, days):
    deployed = twin.deployed
    between_hosts = {route for route in ALLOWED if len(hosts_of(route)) > 1}
    twin.remove(SERVER_POWER)
    deployed.pass_time(days * DAY_S)
    deployed.forbidden |= between_hosts  # their certificates have expired
    twin.play("redeploy", apps=["web"])
    twin.play("reboot")
    deployed.forbidden -= between_hosts
    twin.restore_all(later_s_max=REPAIR_S)
    for route in DENIED:  # new rules arrive again
        deployed.allow(route)
        deployed.deny(route)
    twin.finish()


@in_both_forms("release", {"from-previous": (PREVIOUS_RELEASE,)}, turns=2)
def test_services_of_a_release_survive_its_replacement_without_the_server(twin):
    twin.remove(SERVER_POWER)
    twin.play("upgrade")
    twin.play("upgrade", host=OTHER_CLIENT)
    twin.play("crash", apps=["cache"])
    twin.play("reboot")
    twin.restore_all(later_s_max=REPAIR_S)
    twin.finish()
