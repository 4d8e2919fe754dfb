"""A host follows the outage tolerance, and opting in names the agents and peers that do not."""

import pytest

from agent.cluster.ca import leaves
from agent.common.rpc.calls import ConfigureCaCall
from agent.server.ca.leaf_terms import outage_warnings
from agent.system.runtime import Runtime
from mesh.model.command import RemoteClusterSet
from mesh.model.remote.remotes import Origin, RemoteCluster
from mesh.model.security.ca import CaConfig
from mesh.state.store import Store
from tests.support.agents.clusters import until, world

pytestmark = pytest.mark.slow


async def test_a_host_renews_its_leaves_when_the_tolerance_is_raised_or_reduced(nursery, monkeypatch):
    monkeypatch.setattr(leaves, "RENEWAL_PAUSE_S", 0.0)
    async with world(expect=1) as cluster:
        server = await cluster.start_server("s1")
        manager = leaves.LeafManager(
            backend=server.backend, runtime=Runtime(), datacenter="dc1", data_dir=None, root_change_spread_s=0.0
        )
        await nursery.start(manager.run)
        assert (await manager.leaf("web")).issued.extension_s == 336 * 3600
        for hours in (720, 336, 0):
            await server.backend.ask(ConfigureCaCall(CaConfig(settings={"OutageTolerance": f"{hours}h"})))
            await until(lambda hours=hours: manager.current("web").issued.extension_s == hours * 3600)


def test_the_warnings_name_peers_that_ignore_revocations():
    store = Store()
    for name in ("new", "old"):
        peer = RemoteCluster(Origin(peer=name), checks_revocations=name == "new")
        store.remotes.apply(RemoteClusterSet(peer), 1, set())
    assert list(outage_warnings(store, ())) == [
        "these peers ignore revocations until their servers are upgraded: old",
    ]
