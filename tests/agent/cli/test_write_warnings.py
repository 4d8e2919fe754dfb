"""Every command prints a problem with a written object as a warning."""

import json
from functools import partial

import pytest
import trio
from click.testing import CliRunner

from agent.cli.main import cli
from tests.support.state.api_server import register

UNKNOWN_KEY = {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocl": "http"}}
UNKNOWN_SERVICE = {"Kind": "service-intentions", "Name": "api", "Sources": [{"Name": "web", "Action": "allow"}]}


@pytest.mark.parametrize(
    ("command", "entry", "text"),
    [
        (("config", "write"), UNKNOWN_KEY, "has no effect"),
        (("apply", "-f"), UNKNOWN_KEY, "has no effect"),
        (("config", "write"), UNKNOWN_SERVICE, "is not registered"),
    ],
)
async def test_a_problem_with_a_written_entry_is_a_warning(api, monkeypatch, command, entry, text):
    await register(api, "api", "node")
    monkeypatch.setenv("MESH_HTTP_ADDR", "{}:{}".format(*api.server.addresses[0]))
    result = await trio.to_thread.run_sync(partial(CliRunner().invoke, cli, [*command, "-"], input=json.dumps(entry)))
    assert result.exit_code == 0, result.output
    assert {line.split()[0] for line in result.stderr.splitlines() if text in line} == {"Warning:"}
