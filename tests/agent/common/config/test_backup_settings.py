"""The `snapshot_agent` section of the configuration."""

import json

import pytest

from agent.common.config import AgentConfig, load
from agent.common.config.values import BackupSchedule
from mesh.errors import ConfigError

STORAGE = {"local_storage": {"path": "/backups"}}


def loaded(tmp_path, section: object, *, server: bool = True) -> AgentConfig:
    path = tmp_path / "agent.json"
    path.write_text(json.dumps({"server": server, "snapshot_agent": section}))
    return load({"data_dir": "/var/lib/mesh"}, [path], find_address=lambda: "10.1.2.3")


def test_a_path_enables_hourly_backups(tmp_path):
    assert loaded(tmp_path, STORAGE).backups == BackupSchedule(path="/backups", interval_s=3600, retain=30)
    config = loaded(tmp_path, STORAGE | {"snapshot": {"interval": "5m", "retain": 0}})
    assert (config.backups.interval_s, config.backups.retain) == (300, 0)


@pytest.mark.parametrize(
    ("section", "server", "reason"),
    [
        (STORAGE, False, "only on servers"),
        ({"snapshot": {"interval": "5m"}}, True, "needs snapshot_agent.local_storage.path"),
        ({"local_storage": {"path": "backups"}}, True, "not an absolute path"),
        (STORAGE | {"snapshot": {"interval": "0s"}}, True, "interval"),
        (STORAGE | {"snapshot": {"retain": -1}}, True, "retain"),
        ({"aws_storage": {"s3_bucket": "b"}}, True, "aws_storage.*not supported"),
    ],
)
def test_settings_that_would_not_take_effect_are_rejected(tmp_path, section, server, reason):
    with pytest.raises(ConfigError, match=reason):
        loaded(tmp_path, section, server=server)
