"""The redirection of an application that registers itself with a new ID at each start."""

import json

import pytest
from click.testing import CliRunner

from agent.cli.diagnosis.host_findings import check_redirections
from agent.cli.main import cli
from tests.support.agents.processes import AgentProcess, wait_until
from tests.support.host.namespaces import hosts, needs_namespaces

pytestmark = needs_namespaces


@pytest.fixture
def agent(tmp_path):
    settings = {"connect": {"auto_sidecars": ["ledger"]}}
    with hosts(1) as (host,), host.entered():
        server = AgentProcess("s", tmp_path, "-server", "-bootstrap-expect=1", "-proxy-workers=1", settings=settings)
        server.address = host.address
        try:
            server.start()
            server.wait_ready()
            yield server
        finally:
            server.kill()
            server.kill_workers()


def test_the_rules_follow_a_new_id_or_are_reported(agent):
    def start(service_id):
        agent.put("/v1/agent/service/register", {"ID": service_id, "Name": "ledger", "Port": 7003})
        agent.wait_for_proxies()
        return json.loads(agent.get(f"/v1/agent/service/{service_id}-sidecar-proxy"))["Port"]

    def redirect():
        flags = "-service=ledger", "-proxy-outbound-port=0", f"-http-addr={agent.address}:8500"
        return CliRunner().invoke(cli, ["redirect-traffic", *flags])

    def problems():
        findings = check_redirections(frozenset(), services=json.loads(agent.get("/v1/agent/services")))
        return [finding for finding in findings if finding.level != "ok"]

    port = start("ledger-1")
    assert f"callers of port 7003  {port}" in redirect().output
    agent.put("/v1/agent/service/deregister/ledger-1", None)
    assert start("ledger-2") == port
    assert problems() == []

    other_port = start("ledger-3")  # as after a kill, which leaves the former registration
    assert "several sidecars" in redirect().output
    agent.put("/v1/agent/service/deregister/ledger-2", None)
    wait_until(problems)
    (finding,) = problems()
    assert (finding.code, f"redirected to port {port}" in finding.text) == ("redirection-no-listener", True)
    assert f"ledger-3-sidecar-proxy has port {other_port}" in finding.fix
    assert redirect().exit_code == 0
    assert problems() == []
