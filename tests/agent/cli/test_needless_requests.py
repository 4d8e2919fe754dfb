"""Commands do not request what only costs the agent work."""

from click.testing import CliRunner

from agent.cli.main import cli
from tests.agent.cli.listening_agent import agent


def test_an_intention_check_lists_only_the_kinds_that_override_intentions_and_without_their_effects():
    with agent(answer=b"[]") as (address, received):
        CliRunner().invoke(cli, ["intention", "check", f"-http-addr={address}", "web", "api"], catch_exceptions=False)
    assert [path for path, _ in received if path.startswith("/v1/resources")] == [
        "/v1/resources?kind=AuthorizationPolicy&spec=",
        "/v1/resources?kind=ServiceEntry&spec=",
    ]
