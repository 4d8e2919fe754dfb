"""The steps of a folder run once and in order, and its format is written last."""

from functools import partial

import pytest

from agent.migrations.runner import Step, migrate_folder
from mesh.errors import ConfigError


def steps_that_record(ran):
    return [Step(level, partial(ran.append, name)) for level, name in ((1, "a"), (1, "b"), (2, "c"))]


@pytest.mark.parametrize(("stored", "expected"), [(None, ["a", "b", "c"]), ("1\n", ["c"]), ("2\n", [])])
def test_only_the_missing_steps_run(tmp_path, stored, expected):
    if stored:
        (tmp_path / "format").write_text(stored)
    ran = []
    migrate_folder(tmp_path, steps_that_record(ran))
    migrate_folder(tmp_path, steps_that_record(ran))
    assert ran == expected
    assert (tmp_path / "format").read_text() == "2\n"


def test_a_failed_step_stops_the_start_and_is_repeated(tmp_path):
    needed = tmp_path / "needed"
    steps = [Step(1, needed.unlink)]
    with pytest.raises(ConfigError, match=f"cannot migrate the files in {tmp_path}: .*needed"):
        migrate_folder(tmp_path, steps)
    assert not (tmp_path / "format").exists()
    needed.touch()
    migrate_folder(tmp_path, steps)
    assert not needed.exists()


def test_a_format_that_cannot_be_written_does_not_stop_the_start(tmp_path, caplog):
    (tmp_path / "format.tmp").mkdir()
    ran = []
    migrate_folder(tmp_path, steps_that_record(ran))
    assert ran == ["a", "b", "c"]
    assert "the next start repeats the migrations" in caplog.text


@pytest.mark.parametrize(
    ("stored", "message"),
    [("10\n", "a later release of Mesh has migrated it to format 10"), ("", "does not contain a number")],
)
def test_a_higher_or_damaged_format_is_rejected(tmp_path, stored, message):
    (tmp_path / "format").write_text(stored)
    ran = []
    with pytest.raises(ConfigError, match=message) as raised:
        migrate_folder(tmp_path, steps_that_record(ran))
    assert str(tmp_path) in str(raised.value)
    assert (ran, (tmp_path / "format").read_text()) == ([], stored)
