"""Clients of a primary follow it through Patroni's switchovers and failovers, no worse than without sidecars."""

import time
from contextlib import contextmanager
from itertools import pairwise

import pytest

from tests.acceptance.on_hosts.patroni import CHECK_INTERVAL_S, CLIENTS, CONTROL, PORTS, running_databases
from tests.packages.twin.deployment import concurrently
from tests.support.host.needs import needs_packages

pytestmark = needs_packages

RECOVERY_MARGIN_S = 10
DEMOTION_WINDOW_S = CHECK_INTERVAL_S + 1  # the check's result must also reach the client's host
DEMOTION_MARGIN = 4 * CHECK_INTERVAL_S  # connections; the two clusters' checks run at different moments
EXIT_S = 0.5  # from PostgreSQL's last log line until its port closes


class Outcome:
    """What one client saw during an event."""

    def __init__(self, results):
        self.connections = [result for result in results if result.kind != "stored"]
        self.failures = [result for result in results if result.kind == "failed"]
        stored_at = [result.ended for result in results if result.kind == "stored"]
        self.pause_s = max((later - earlier for earlier, later in pairwise(stored_at)), default=0)
        # Until its next check, a server that Patroni has just demoted is still the primary to any observer.
        self.in_demotion, self.misdirected = [], []
        writable_at = {}
        for result in results:
            if result.kind == "writable":
                writable_at[result.server] = result.ended
            elif result.kind == "read-only":
                is_in_window = result.ended - writable_at.get(result.server, 0) <= DEMOTION_WINDOW_S
                (self.in_demotion if is_in_window else self.misdirected).append(result)

    def __str__(self):
        return (
            f"of {len(self.connections)} connections, {len(self.failures)} failed, {len(self.in_demotion)} reached the "
            f"primary in its demotion, and {len(self.misdirected)} another server; "
            f"the worker paused for {self.pause_s:.1f} s"
        )


@pytest.fixture(scope="module")
def databases():
    with running_databases() as started:
        yield started


@contextmanager
def observed(databases):
    """Yield the hosts of the primaries and the replicas, and a dict that gets each client's outcome afterwards."""
    primary, replica = databases.settle()
    databases.wait_for_workers()
    began, outcomes = time.time(), {}
    databases.wait_for_workers()
    try:
        yield primary, replica, outcomes
        databases.wait_for_replication()
        databases.wait_for_workers()
    finally:
        for client in CLIENTS:
            outcomes[client] = Outcome(databases.results(client, began))
            print(f"{client}: {outcomes[client]}")


def assert_clients_follow_the_primary(outcomes):
    control = outcomes[CONTROL]
    for client in CLIENTS.keys() - {CONTROL}:
        outcome = outcomes[client]
        assert not outcome.misdirected, f"{client}: {outcome}"
        assert len(outcome.in_demotion) <= len(control.in_demotion) + DEMOTION_MARGIN, f"{client}: {outcome}"
        assert outcome.pause_s <= control.pause_s + RECOVERY_MARGIN_S, f"{client}: {outcome}"


def restart_patroni(host):
    host.require("systemctl restart patroni@pg patroni@plain")


def test_each_name_reaches_the_server_with_its_role(databases):
    primary, replica = databases.settle()
    databases.wait_for_workers()
    expected = {name: primary.name for client, name in CLIENTS.items() if client != CONTROL}
    expected |= dict.fromkeys(("replica.pg.virtual.consul", "replica.pg.service.consul", replica.address), replica.name)
    script = f"""for name in {" ".join(expected)}; do
        echo $name $(for _ in $(seq 8); do psql -h $name -U postgres -Atc "SHOW test.host" 2>&1; done | sort -u)
    done"""
    output = databases.server.require(f"mesh service run app bash -c '{script}' 2>/dev/null")
    assert dict(line.split(" ", 1) for line in output.splitlines()) == expected


def test_a_planned_switchover_fails_only_what_postgresql_rejects(databases):
    """While it shuts down, PostgreSQL rejects logins, and resets the connections in its listen queue."""
    with observed(databases) as (primary, _, outcomes):
        requested_at = time.time()
        concurrently(lambda scope: databases.switch_over(scope, primary), PORTS)
    assert_clients_follow_the_primary(outcomes)
    began, ended = databases.shutdown_of(primary, requested_at)
    for client in ("virtual", "subset"):
        failures = outcomes[client].failures
        assert [one for one in failures if one.ended < began or one.began > ended + EXIT_S] == [], client


def test_clients_follow_a_restart_of_the_primary(databases):
    with observed(databases) as (primary, _, outcomes):
        restart_patroni(primary)
    assert_clients_follow_the_primary(outcomes)


def test_a_former_primary_without_its_agent_gets_no_connection(databases):
    """Patroni demotes that server, but cannot change its tag."""
    with observed(databases) as (primary, replica, outcomes):
        primary.require("systemctl stop mesh")
        try:
            databases.wait_for_promotion(replica)
            databases.wait_for_workers()
            restart_patroni(replica)
            databases.wait_for_workers()
        finally:
            primary.require("systemctl start mesh")
    assert_clients_follow_the_primary(outcomes)


def test_workers_recover_from_the_loss_of_the_primarys_host(databases):
    """The host then returns, with the registration of a primary."""
    with observed(databases) as (primary, replica, outcomes):
        primary.power_off()
        try:
            databases.wait_for_promotion(replica)
            databases.wait_for_workers()
        finally:
            primary.power_on()
    assert_clients_follow_the_primary(outcomes)


def test_a_primary_that_was_cut_off_gets_no_connection_when_it_returns(databases):
    """Its agent keeps running, but the catalog has its old tag and its old results."""
    with observed(databases) as (primary, replica, outcomes):
        primary.network.set_link(is_connected=False)
        try:
            databases.wait_for_promotion(replica)
            databases.wait_for_workers()
        finally:
            primary.network.set_link(is_connected=True)
    assert_clients_follow_the_primary(outcomes)
