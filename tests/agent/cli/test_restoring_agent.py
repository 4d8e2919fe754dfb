"""`mesh agent -restore`: when it fills the data directory, and when it leaves that alone."""

import socket
from pathlib import Path

import pytest
import trio
from msgspec.structs import replace

from agent.cli.setup import restore
from agent.cli.setup.restore import RestoreSource, restore_agent
from agent.common.config import AgentConfig
from agent.common.config.values import Ports
from agent.common.rpc.calls import AgentTlsCall, ArchiveCall, RecoveryKeyCall, RequireTls
from agent.server.bootstrap import AWAITING_FILE
from agent.upgrade.stored_state import state_in_folder
from mesh.errors import ConfigError
from mesh.model.command import KvSet
from mesh.model.security.agent_tls import Stage
from tests.support.agents.clusters import until, world
from tests.support.host.loopback import free_ports, loopback_address

pytestmark = pytest.mark.slow
OWN_KEY = bytes(32)


class Lost:
    """A cluster of a server and a client, its backup, and the configuration of a new server."""

    def __init__(self, cluster, folder: Path) -> None:
        self.cluster, self.folder = cluster, folder
        self.backup = RestoreSource(path=folder / "backup.snap")
        (port,) = free_ports(1)
        self.config = AgentConfig(
            node_name="new",
            server=True,
            data_dir=str(folder / "new"),
            bind_address="127.0.0.1",
            advertise_address="127.0.0.1",
            ports=Ports(server=port),
        )

    async def start(self, gossip_key: bytes = OWN_KEY) -> None:
        self.config = replace(self.config, gossip_key=gossip_key)
        (self.folder / "s1").mkdir()
        self.server = await self.cluster.start_server("s1", self.folder / "s1", gossip_key=gossip_key)
        self.client = await self.cluster.start_client("c1", gossip_key=gossip_key)
        await until(lambda: all(one.cluster.port.trust.stage == Stage.CLOSED for one in (self.server, self.client)))

    async def save(self) -> None:
        self.backup.path.write_bytes((await self.server.backend.ask(ArchiveCall())).data)

    async def lose_server(self) -> None:
        await self.cluster.agents.pop("s1").kill()

    async def restore(self, key_argument: str | None = None, **changes: object) -> None:
        await trio.to_thread.run_sync(restore_agent, replace(self.config, **changes), self.backup, key_argument)

    async def start_restored(self):
        node_id = (self.folder / "new/node-id").read_text().strip()
        port = self.config.ports.server
        return await self.cluster.start_server("new", self.folder / "new", node_id=node_id, rpc_port=port)

    def restored_id(self) -> str:
        return state_in_folder(self.config.raft_folder).restore_id


@pytest.fixture
async def lost(tmp_path):
    async with world(expect=1, closes=True) as cluster:
        yield Lost(cluster, tmp_path)


@pytest.mark.parametrize("kind", ["plain", "operator's key", "secured"])
async def test_a_client_continues_with_the_restored_server(lost, kind):
    await lost.start(OWN_KEY if kind == "operator's key" else b"")
    key = None
    if kind == "secured":
        required = RequireTls(required=True, servers_by_token=True, clients_by_token=True)
        await lost.server.backend.ask(AgentTlsCall(required))
        key = (await lost.server.backend.ask(RecoveryKeyCall(action="create"))).secret
    await lost.save()
    await lost.lose_server()
    if kind == "plain":
        with pytest.raises(ConfigError, match="pass -keyring"):
            await lost.restore()
        lost.backup = replace(lost.backup, keyring=lost.folder / "s1/serf/local.keyring")
    certificate = lost.client.cluster.port.shown
    await lost.restore(key)
    server = await lost.start_restored()
    assert await lost.client.write(KvSet("k"))
    assert lost.client.cluster.port.shown == certificate
    state = server.cluster.store.agent_tls
    assert (state.required, state.recovery_key and state.recovery_key.secret) == (kind == "secured", key)


async def test_a_waiting_server_restores_once_and_then_needs_neither_file(lost):
    await lost.start()
    await lost.save()
    await lost.lose_server()
    lost.config.raft_folder.mkdir(parents=True)
    (lost.config.raft_folder / AWAITING_FILE).touch()
    await lost.restore()
    assert (first := lost.restored_id())
    lost.backup.path.unlink()
    await lost.restore(f"@{lost.folder}/deleted.key")
    assert lost.restored_id() == first


async def test_a_data_directory_with_a_cluster_is_not_replaced(lost):
    await lost.start()
    await lost.save()
    await lost.lose_server()
    for _ in range(2):
        with pytest.raises(ConfigError, match="has a cluster's data"):
            await lost.restore(data_dir=str(lost.folder / "s1"))
        (lost.folder / "s1/raft/origin.json").unlink()  # the log still has the data


async def test_a_wiped_server_does_not_restore_beside_a_server_that_only_a_client_knows(lost, capsys):
    await lost.start()
    await lost.save()
    await lost.lose_server()
    await lost.restore()
    await lost.start_restored()
    await lost.client.write(KvSet("k"))
    lost.config = replace(lost.config, data_dir=str(lost.folder / "wiped"), ports=Ports(server=free_ports(1)[0]))
    with pytest.raises(ConfigError, match="the server new still runs"):
        await lost.restore()
    await lost.restore(retry_join=("127.0.0.1",))
    assert "joins its cluster" in capsys.readouterr().err
    assert not lost.restored_id()


async def test_new_keys_do_not_restore_beside_a_running_server_of_the_same_cluster(lost, capsys):
    await lost.start()
    await lost.save()
    lost.backup = replace(lost.backup, new_keys=True)
    own = {"bind_address": (address := loopback_address()), "advertise_address": address}
    await lost.restore(retry_join=("127.0.0.1",), ports=Ports(server=lost.server.cluster.rpc_port), **own)
    assert "joins its cluster" in capsys.readouterr().err
    assert not lost.restored_id()


async def test_two_servers_do_not_restore_at_the_same_time(lost, monkeypatch):
    monkeypatch.setattr(restore, "_STARTING_S", 0.1)
    await lost.start()
    await lost.save()
    await lost.lose_server()
    other = loopback_address()
    with socket.create_server((other, lost.config.ports.server)), pytest.raises(ConfigError, match="may restore too"):
        await lost.restore(retry_join=("127.0.0.1", other))
    await lost.restore(retry_join=("127.0.0.1", other))
    assert lost.restored_id()


async def test_the_error_for_a_server_of_another_datacenter_names_the_missing_setting(lost):
    await lost.start()
    await lost.save()
    await lost.lose_server()
    with pytest.raises(ConfigError, match='"datacenter": "dc1"'):
        await lost.restore(datacenter="dc2")
    await lost.restore()
    assert lost.restored_id()
