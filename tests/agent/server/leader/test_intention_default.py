"""The leader stores the default intention policy of real servers."""

from agent.cluster.gossip.security_tags import INTENTIONS_TAG
from tests.support.agents.clusters import until, world

ALLOW = {"default_intention_policy": "allow", "sets_intention_policy": True}


async def test_a_deny_is_lifted_by_the_servers_settings_but_not_by_their_gossip_tags(tmp_path, caplog):
    async with world(expect=1) as cluster:
        first = await cluster.start_server("s1", **ALLOW)
        await cluster.wait_for_leader()
        second = await cluster.start_server("s2", tmp_path, expect=0, default_intention_policy="deny")
        store, gossip = first.cluster.store, second.cluster.gossip
        await until(lambda: store.intention_default == "deny")

        (tags,) = (member.tags for member in gossip.members() if member.name == "s2")
        gossip.set_tags({**tags, INTENTIONS_TAG: "allow"})
        await until(lambda: "server s2 does not confirm" in caplog.text or store.intention_default == "allow")
        assert store.intention_default == "deny"

        await second.kill()
        await cluster.start_server("s2", tmp_path, expect=0)
        await until(lambda: store.intention_default == "allow")
