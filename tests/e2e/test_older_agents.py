"""Real agents beside current servers: those of the previous release are members, and older ones are rejected."""

import json
from contextlib import ExitStack

import pytest

from mesh.agent_levels import PREVIOUS
from tests.support.agents.processes import _ROOT, AgentProcess, wait_until
from tests.support.host.needs import needs_history
from tests.tools.record_release import RELEASES, checkout

pytestmark = [pytest.mark.extended, needs_history]

TOO_OLD, ACCEPTED = RELEASES[-2:]
SERVER = "-server", "-bootstrap"
LINKED = "-hcl=use_gossip = false"
OPEN = "-hcl=open_admission = true"  # or an older agent would lack the gossip key
ALIVE = 1


@pytest.fixture
def start(tmp_path):
    with ExitStack() as stack:

        def started(name, *flags, release=""):
            sources = checkout(release) if release else _ROOT
            agent = AgentProcess(name, tmp_path, "-retry-interval=250ms", *flags, checkout=sources)
            agent.start()
            stack.callback(agent.kill_workers)
            stack.callback(agent.kill)
            wait_until(agent.members, why=agent.log.read_text)
            return agent

        yield started


def restart(agent, release=""):
    agent.kill()
    agent.run_from(checkout(release) if release else _ROOT)
    agent.start()
    wait_until(agent.members, why=agent.log.read_text)


def alive(agent, query=""):
    members = json.loads(agent.get(f"/v1/agent/members{query}") or b"[]")
    return {member["Name"] for member in members if member["Status"] == ALIVE}


def names_the_fix(text, subject):
    return any(subject in line and f"install {PREVIOUS.name} on" in line for line in text.splitlines())


def wait_for_reason(subject, *agents):
    for agent in agents:
        wait_until(lambda agent=agent: names_the_fix(agent.log.read_text(), subject), why=agent.log.read_text)


def start_secondary(start, primary, release, *flags):
    joins = f"-retry-join-wan={primary.address}", "-retry-interval-wan=250ms", '-hcl=primary_datacenter = "dc1"'
    return start("s2", *SERVER, "-datacenter=dc2", *joins, *flags, release=release)


def replicate(primary, secondary, name):
    primary.put("/v1/config", {"Kind": "service-defaults", "Name": name})
    wait_until(lambda: secondary.get(f"/v1/config/service-defaults/{name}"), why=secondary.log.read_text)


@pytest.mark.parametrize("is_linked", [False, True], ids=["gossip", "linked"])
def test_a_client_that_is_too_old_is_rejected_by_name_until_it_has_the_previous_release(start, is_linked):
    server = start("s1", *SERVER, OPEN)
    server.wait_ready()
    old = start("old", f"-retry-join={server.address}", *([LINKED] if is_linked else []), release=TOO_OLD)
    wait_for_reason("old runs Mesh ", server, old)
    assert alive(server) == {"s1"}
    restart(old, ACCEPTED)
    old.wait_ready()
    wait_until(lambda: alive(server) == {"s1", "old"})


def test_a_join_in_either_direction_fails_with_the_reason(start):
    server, old = start("s1", *SERVER, OPEN), start("old", release=TOO_OLD)
    for agent, other in ((old, server), (server, old)):
        status, body = agent.request("PUT", f"/v1/agent/join/{other.gossip_address}")
        assert status != 200
        assert names_the_fix(body.decode(), "old runs Mesh ")
    assert alive(server) == {"s1"}


def test_an_old_client_that_joins_through_the_previous_release_gets_nothing_and_locks_nobody_out(start):
    server = start("s1", *SERVER, OPEN)
    client = start("c1", f"-retry-join={server.gossip_address}", release=ACCEPTED)
    old = start("old", f"-retry-join={client.gossip_address}", release=ACCEPTED)
    wait_until(lambda: json.loads(old.get("/v1/agent/self"))["Stats"]["certificate"], why=old.log.read_text)

    def is_rejected():
        return names_the_fix(old.request("PUT", "/v1/kv/a", b"x")[1].decode(), "old runs Mesh ")

    restart(old, TOO_OLD)
    wait_until(is_rejected, why=server.log.read_text)
    wait_for_reason("old runs Mesh ", server)
    assert alive(server) == {"s1", "c1"}

    restart(server)
    wait_until(lambda: alive(client) == {"s1", "c1", "old"})
    server.put(f"/v1/agent/join/{client.gossip_address}", None)
    client.put(f"/v1/agent/join/{server.gossip_address}", None)
    client.wait_ready()
    wait_until(is_rejected, why=server.log.read_text)

    restart(old, ACCEPTED)
    old.wait_ready()
    assert alive(server) == {"s1", "c1", "old"}


def test_a_secondary_that_is_too_old_is_rejected_until_it_has_the_previous_release(start):
    primary = start("s1", *SERVER, OPEN)
    primary.wait_ready()
    secondary = start_secondary(start, primary, TOO_OLD)
    wait_for_reason("s2.dc2 runs Mesh ", primary, secondary)
    assert alive(primary, "?wan=1") == {"s1.dc1"}
    restart(secondary, ACCEPTED)
    replicate(primary, secondary, "web")


def test_a_secondary_gets_no_entries_while_one_of_its_agents_is_too_old(start):
    primary = start("s1", *SERVER, OPEN)
    primary.wait_ready()
    secondary = start_secondary(start, primary, ACCEPTED, OPEN)
    replicate(primary, secondary, "before")
    old = start("old", "-datacenter=dc2", f"-retry-join={secondary.gossip_address}", release=TOO_OLD)
    wait_for_reason("datacenter dc2 has agents", primary, secondary)
    assert secondary.request("PUT", "/v1/kv/a?dc=dc1", b"x")[0] == 200
    restart(old, ACCEPTED)
    replicate(primary, secondary, "after")
