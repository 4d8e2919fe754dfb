"""Negative values mean "unlimited" for the same settings as in Consul."""

import json
from operator import attrgetter
from pathlib import Path

import pytest

from agent.common.config import KEYS, AgentConfig, load
from mesh.errors import ConfigError


def loaded(key: str, value: object, folder: Path) -> AgentConfig:
    for part in reversed(key.split(".")):
        value = {part: value}
    path = folder / "agent.json"
    path.write_text(json.dumps(value))
    return load({"data_dir": "/var/lib/mesh"}, [path], find_address=lambda: "10.1.2.3")


@pytest.mark.parametrize("value", [-1, -100])
@pytest.mark.parametrize(
    ("key", "unlimited"),
    [
        ("limits.http_max_conns_per_client", 0),
        ("limits.rpc_max_conns_per_client", 0),
        ("limits.rpc_rate", -1),
        ("limits.request_limits.read_rate", -1),
        ("limits.request_limits.write_rate", -1),
        ("log_rotate_bytes", 0),
        ("retry_max", 0),
        ("retry_max_wan", 0),
    ],
)
def test_a_negative_limit_is_no_limit(key: str, unlimited: int, value: int, tmp_path: Path) -> None:
    assert attrgetter(KEYS[key].attribute)(loaded(key, value, tmp_path)) == unlimited


@pytest.mark.parametrize(
    "key", ["dns_config.a_record_limit", "dns_config.udp_answer_limit", "limits.kv_max_value_size"]
)
def test_limits_that_cannot_be_negative_in_consul_are_rejected(key: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="-1 is outside"):
        loaded(key, -1, tmp_path)
