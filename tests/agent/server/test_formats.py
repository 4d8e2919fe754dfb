"""The leader raises the format level, as far as the tags of all servers allow."""

import json
import socket
from contextlib import closing

import pytest

from agent.cluster.gossip import servers as membership
from agent.server.backups.snapshot_archive import blocks, read_archive
from agent.server.raft.store import SqliteRaftStore
from mesh.agent_levels import PREVIOUS
from mesh.errors import TooNew
from mesh.model import formats
from mesh.model.command import COMMAND_CODEC, FormatsBegin, KvDelete, KvSet
from mesh.model.config.config_entry import CLUSTER_DEFAULTS, PROXY_DEFAULTS
from mesh.model.formats import LEVEL
from mesh.raft.messages import Configuration, EntryKind, HardState, Server, SnapshotMeta
from mesh.raft.ready import Write
from tests.support.agents.clusters import until, world
from tests.tools.record_release import RELEASED, RELEASES


async def test_a_format_that_all_servers_support_takes_effect_and_an_older_version_rejects_the_data_dir(tmp_path):
    async with world() as cluster:
        for name in ("s1", "s2", "s3"):
            (tmp_path / name).mkdir()
            await cluster.start_server(name, tmp_path / name)
        await until(lambda: all(one.cluster.store.formats == LEVEL for one in cluster.servers()))
        await until(lambda: json.loads((tmp_path / "s2/raft/origin.json").read_bytes())["format"] == 1 + LEVEL)


async def test_a_new_cluster_raises_the_level_before_it_writes_anything_else(tmp_path):
    async with world(expect=1) as cluster:
        server = await cluster.start_server("s1", tmp_path)
        assert await server.write(KvSet("k"))
        store = server.cluster.store
        await until(lambda: store.cluster_id)
    with closing(SqliteRaftStore(tmp_path / "raft", 0)) as log:
        first = next(entry for entry in log.load().entries if entry.kind == EntryKind.COMMAND)
    assert COMMAND_CODEC.decode(first.data) == FormatsBegin(LEVEL)
    defaults = store.config.get(*CLUSTER_DEFAULTS)
    assert defaults.create_index < store.signing_root().create_index
    assert (defaults.body["Config"]["protocol"], store.config.get(*PROXY_DEFAULTS)) == ("auto", None)


def write_stopped_server(data_dir, voters):
    """Fill a data directory with the state of the first release, which is at level 0."""
    with (RELEASED / RELEASES[0] / "backup.snap").open("rb") as file:
        meta, state = read_archive(file, None)
    (data_dir / "raft").mkdir(parents=True)
    log = SqliteRaftStore(data_dir / "raft", 0)
    with state, closing(log):
        log.load()
        log.write(Write(HardState(meta.term), (), ()))
        log.save_snapshot(SnapshotMeta(meta.index, meta.term, voters), blocks(state))


async def test_old_data_opens_while_a_server_is_missing_and_is_migrated_when_it_returns(tmp_path):
    names = ("a", "b", "c")
    with socket.socket() as unused:  # until gossip has their addresses, the servers dial a port that nobody listens on
        unused.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{unused.getsockname()[1]}"
        for name in names:
            write_stopped_server(tmp_path / name, Configuration(tuple(Server(f"id-{one}", address) for one in names)))
        async with world() as cluster:
            first, _ = [await cluster.start_server(name, tmp_path / name) for name in names[:2]]
            store = first.cluster.store
            assert await first.write(KvSet("k"))
            await until(lambda: store.agent_tls.roots)
            assert store.formats == PREVIOUS.formats
            assert store.config.get(*CLUSTER_DEFAULTS)
            await cluster.start_server("c", tmp_path / "c")
            await until(lambda: all(one.cluster.store.formats == LEVEL for one in cluster.servers()))


async def test_a_new_command_is_rejected_while_a_server_of_the_previous_release_is_a_member(monkeypatch):
    monkeypatch.setattr(formats, "ADDITIONS", formats.ADDITIONS | {"KvDelete": LEVEL})
    async with world(expect=2) as cluster:
        with monkeypatch.context() as patch:
            patch.setattr(membership, "LEVEL", PREVIOUS.formats)
            old = await cluster.start_server("old")
        await cluster.start_server("new")
        client = await cluster.start_client("c1")
        await until(lambda: len([one for one in client.cluster.servers.all() if one.alive]) == 2)
        for agent in (*cluster.servers(), client):
            assert await agent.write(KvSet("k"))
            with pytest.raises(TooNew, match=r"server old would lose part of this.*upgrade it"):
                await agent.backend.apply(KvDelete("k"))
        await until(lambda: old.cluster.store.cluster_id)
        assert old.cluster.store.formats == PREVIOUS.formats

        gossip = old.cluster.gossip
        gossip.set_tags({**gossip.local_member().tags, membership.FORMATS_TAG: str(LEVEL)})
        await until(lambda: all(one.cluster.store.formats == LEVEL for one in cluster.servers()))
        assert await old.write(KvDelete("k"))


async def test_a_server_of_the_previous_release_cannot_join_once_the_level_is_raised(monkeypatch, caplog):
    async with world(expect=1) as cluster:
        first = await cluster.start_server("s1")
        await until(lambda: first.cluster.store.formats == LEVEL)
        monkeypatch.setattr(membership, "LEVEL", PREVIOUS.formats)
        await cluster.start_server("old", expect=0)
        await until(lambda: "server old runs an older version of mesh" in caplog.text)
        assert list(first.cluster.raft.status.voters) == ["id-s1"]
