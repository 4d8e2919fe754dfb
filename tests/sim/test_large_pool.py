"""The simulator for thousands of members, against the one with full member tables."""

import pytest

from mesh.gossip.events import MemberFailed, MemberLeft, MemberUpdated
from mesh.simulation.gossip_world import GossipWorld
from tests.sim import scenarios
from tests.sim.large_pool import LargePool, StableMemberChanged, agent_tags


class FullTables(GossipWorld):
    def _install(self, name, incarnation, address, tags):
        host = super()._install(name, incarnation, address, agent_tags(name))
        host.node.ack_payload = lambda endpoint: b""
        return host


@pytest.mark.slow
def test_shared_records_change_no_packet_and_no_event():
    def history(world):
        world.at(2, world.crash, "n1")
        world.at(5, world.leave, "n2")
        world.at(9, world.tell, "n3", lambda node, now: node.set_tags({"new": "1"}, now))
        world.run_until(40)
        return [(host.datagrams, host.datagram_bytes, host.events) for host in world.hosts.values()]

    full = FullTables(seed=1, loss=0.01)
    full.start_formed(24)
    shared = history(LargePool(24, {"n1", "n2", "n3"}, skips_idle_probes=False, seed=1, loss=0.01))
    assert shared == history(full)
    assert {MemberFailed, MemberLeft, MemberUpdated} <= {type(event) for _, event in shared[0][2]}


def test_an_idle_probe_runs_if_it_loses_a_packet():
    world = LargePool(20, (), seed=1, loss=0.01)
    world.run_until(250)
    # Each of them sends the lost ping, another ping and an ack. A second loss adds 14 packets of indirect pings.
    assert sum(host.datagrams for host in world.hosts.values()) == pytest.approx(20 * 250 * 0.02 * 3.3, rel=0.3)


def test_a_run_stops_if_a_stable_member_is_suspected():
    world = LargePool(10, (), skips_idle_probes=False, seed=1)
    world.crash("n4")
    with pytest.raises(StableMemberChanged, match="of n4"):
        world.run_until(10)


@pytest.mark.slow
def test_churn_and_a_mass_restart_cause_no_false_failure():
    result = scenarios.large_pool(0, nodes=30, churn=1, restarts=5, seconds=50)
    assert result["false_failures"] == 0
    assert all(2 <= result[name] <= 12 for name in ("crash_known", "starts_known")), result
