"""The `snapshot_agent` section of the configuration."""

import json

import pytest

from agent.common.config import AgentConfig, load
from agent.common.config.values import BackupSchedule
from agent.server.ca.join_check import shared_settings
from mesh.errors import ConfigError

STORAGE = {"local_storage": {"path": "/backups"}}
OFF = {"local_storage": {"path": ""}}


def loaded(tmp_path, section: object, *, server: bool = True) -> AgentConfig:
    path = tmp_path / "agent.json"
    path.write_text(json.dumps({"server": server, "snapshot_agent": section}))
    return load({"data_dir": "/var/lib/mesh"}, [path], find_address=lambda: "10.1.2.3")


def test_every_server_with_a_disk_has_backups_unless_they_are_turned_off(tmp_path, monkeypatch):
    assert loaded(tmp_path, {}).backups == BackupSchedule(
        path="/var/lib/mesh/backups", is_default_path=True, fits_free_space=True
    )
    assert not loaded(tmp_path, OFF).backups.path
    assert not loaded(tmp_path, {}, server=False).backups.path
    assert not load({"dev": True}).backups.path
    monkeypatch.chdir(tmp_path)
    assert load({"dev": True, "data_dir": "data"}).backups.path == str(tmp_path / "data/backups")


def test_a_number_of_backups_that_was_set_is_kept_whatever_their_size(tmp_path):
    assert not loaded(tmp_path, {"snapshot": {"retain": 30}}).backups.fits_free_space


@pytest.mark.parametrize(
    "section", [{}, OFF, {"snapshot": {"interval": "5m0s"}}, STORAGE | {"snapshot": {"retain": 3}}]
)
def test_a_new_server_gets_only_the_settings_that_are_no_defaults(tmp_path, section):
    assert shared_settings(loaded(tmp_path, section)).get("snapshot_agent", {}) == section


def test_a_path_enables_hourly_backups(tmp_path):
    assert loaded(tmp_path, STORAGE).backups == BackupSchedule(path="/backups", interval_s=3600, retain=30)
    config = loaded(tmp_path, STORAGE | {"snapshot": {"interval": "5m", "retain": 0}})
    assert (config.backups.interval_s, config.backups.retain) == (300, 0)


@pytest.mark.parametrize(
    ("section", "server", "reason"),
    [
        (STORAGE, False, "only on servers"),
        (OFF | {"snapshot": {"interval": "5m"}}, True, "needs a directory"),
        ({"local_storage": {"path": "backups"}}, True, "not an absolute path"),
        (STORAGE | {"snapshot": {"interval": "0s"}}, True, "interval"),
        (STORAGE | {"snapshot": {"retain": -1}}, True, "retain"),
    ],
)
def test_settings_that_would_not_take_effect_are_rejected(tmp_path, section, server, reason):
    with pytest.raises(ConfigError, match=reason):
        loaded(tmp_path, section, server=server)
