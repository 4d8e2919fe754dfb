"""Runs `mesh` commands in the test's process, which saves the start of an interpreter for each."""

from click.testing import CliRunner, Result

from agent.cli.main import cli
from tests.support.agents.processes import AgentProcess


def run_mesh(agent: AgentProcess, *args: str, token: str = "", stdin: str = "", status: int | None = 0) -> Result:
    """Run a command against `agent`, and check that it exits with `status` unless that is None."""
    environment = {"MESH_HTTP_ADDR": f"{agent.address}:{agent.http}", "CONSUL_HTTP_TOKEN": token}
    result = CliRunner().invoke(cli, args, input=stdin, env=environment, catch_exceptions=False)
    assert status in (None, result.exit_code), result.output
    return result
