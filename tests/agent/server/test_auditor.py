"""Three servers compare what the log came to: one that went astray stops, and does not come back with that state."""

from pathlib import Path

import pytest
import trio

from agent.server.raft.recovery import require_own_folder
from mesh.errors import ConfigError, StorageFailed
from mesh.model.command import KvSet
from mesh.state import audit
from tests.support.agents.clusters import until, world
from tests.support.host.deadlines import DEADLINE_S


def first_failure(group: BaseExceptionGroup) -> StorageFailed:
    found, _ = group.split(StorageFailed)
    assert found is not None
    error: BaseException = found
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    assert isinstance(error, StorageFailed)
    return error


async def lead_one_astray(tmp_path: Path, names: list[str]) -> None:
    """Runs three servers until one stops; its name goes into `names`."""
    async with world() as cluster:
        for name in ("s1", "s2", "s3"):
            (tmp_path / name).mkdir()
            await cluster.start_server(name, tmp_path / name)
        leader = await cluster.wait_for_leader()
        follower = cluster.followers()[0]
        names.append(follower.cluster.node_id.removeprefix("id-"))
        await leader.write(KvSet("k"))
        await until(lambda: "k" in follower.cluster.store.kv.rows)
        del follower.cluster.store.kv.rows["k"]  # as a defect would
        with trio.fail_after(DEADLINE_S):
            while True:
                index = leader.cluster.store.kv.rows["k"].modify_index
                await leader.write(KvSet("k", b"%d" % index, cas_index=index))


@pytest.mark.slow
async def test_a_follower_with_other_results_than_the_majority_stops(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(audit, "AUDIT_ENTRIES", 64)
    names: list[str] = []
    with pytest.raises(BaseExceptionGroup) as caught:
        await lead_one_astray(tmp_path, names)
    assert "a majority agrees with the other server: this server's state is wrong" in str(first_failure(caught.value))
    with pytest.raises(ConfigError, match=r"no longer be used: .* a majority agrees"):
        require_own_folder(tmp_path / names[0] / "raft", "dc1")
    for name in {"s1", "s2", "s3"} - set(names):
        require_own_folder(tmp_path / name / "raft", "dc1")
