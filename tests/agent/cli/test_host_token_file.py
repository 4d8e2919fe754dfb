"""Commands find the host token of an agent with a data directory of its own, and give it to nobody else."""

import json
import os

import pytest
from click.testing import CliRunner

from agent.cli.common import client, installation
from agent.cli.main import cli
from tests.agent.cli.listening_agent import agent


@pytest.fixture
def sent_token(monkeypatch, tmp_path):
    """Return the token that a command sends to an agent which names a file."""
    monkeypatch.setattr(installation, "CREDENTIAL", tmp_path / "none")
    monkeypatch.setattr(installation, "HOST_TOKEN", tmp_path / "none")

    def run(path, *, is_default=True):
        with agent(answer=json.dumps(str(path)).encode()) as (address, received):
            monkeypatch.setattr(client, "LOCAL_ADDRESS", address if is_default else "")
            CliRunner().invoke(cli, ["kv", "get", f"-http-addr={address}", "a"])
        target, headers = received[-1]
        assert target.startswith("/v1/kv/a")
        return headers.get("X-Consul-Token")

    return run


def test_only_the_default_address_gets_the_token_that_its_agent_names(sent_token, tmp_path):
    for name in ("host-token", "other-secret"):
        (tmp_path / name).write_text("secret\n")
    assert sent_token(tmp_path / "host-token") == "secret"
    assert sent_token(tmp_path / "host-token", is_default=False) is None
    assert sent_token(tmp_path / "other-secret") is None
    assert sent_token("") is None


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to give a file to another user")
def test_an_agent_does_not_get_the_token_of_another_users_agent(sent_token, tmp_path):
    (file := tmp_path / "host-token").write_text("secret\n")
    os.chown(file, 12345, -1)
    assert sent_token(file) is None
