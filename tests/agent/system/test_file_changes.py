import trio

from agent.system.file_changes import LOOK_INTERVAL_S, follow_files


async def test_a_change_is_reported_once_the_files_are_stable(tmp_path, autojump_clock, nursery):
    """A folder's files count, too, and what is written meanwhile is one change."""
    file, folder, changes = tmp_path / "a.hcl", tmp_path / "conf.d", []
    folder.mkdir()

    async def changed() -> None:
        changes.append(trio.current_time())

    nursery.start_soon(follow_files, (file, folder), changed)
    await trio.sleep(LOOK_INTERVAL_S * 3.5)
    assert changes == []
    file.write_text("server = true")
    await trio.sleep(LOOK_INTERVAL_S)
    (folder / "b.hcl").write_text("ui = true")
    await trio.sleep(LOOK_INTERVAL_S)
    assert changes == []
    await trio.sleep(LOOK_INTERVAL_S * 5)
    assert len(changes) == 1
    file.unlink()
    await trio.sleep(LOOK_INTERVAL_S * 5)
    assert len(changes) == 2
