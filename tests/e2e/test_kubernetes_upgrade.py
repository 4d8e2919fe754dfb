"""Entry owners and Service ports in a cluster that has a server of the last release."""

import contextlib
import json
from pathlib import Path

import pytest

from tests.support.agents.processes import AgentProcess, wait_until
from tests.support.host.needs import needs_history
from tests.tools.record_release import checkout

pytestmark = [pytest.mark.extended, needs_history]

OWNER = "/v1/owners/kubernetes/east"
ENTRY = {"Kind": "service-defaults", "Name": "api_shop"}
PORTS = [{"Name": "http", "Port": 8080, "ServicePort": 80, "Default": True}]
WRITES = {
    OWNER: [{**ENTRY, "Manifest": {**ENTRY, "Protocol": "http"}}],
    "/v1/catalog/register": {"Node": "pods", "Address": "10.0.0.1", "Service": {"Service": "api_shop", "Ports": PORTS}},
}


def test_owners_and_service_ports_are_rejected_until_the_last_server_is_upgraded(tmp_path: Path) -> None:
    flags = ("-server", "-bootstrap-expect=2")
    new = AgentProcess("new", tmp_path, *flags)
    old = AgentProcess("old", tmp_path, *flags, f"-retry-join={new.gossip_address}")
    old.run_from(checkout("d954ec0b"))

    def write(path: str) -> str:
        status, body = new.request("PUT", path, json.dumps(WRITES[path]).encode())
        return f"{status} {body.decode()}"

    with contextlib.ExitStack() as stack:
        for agent in (new, old):
            agent.start()
            stack.callback(agent.kill_workers)
            stack.callback(agent.kill)
        new.wait_ready()
        for path in WRITES:
            wait_until(lambda path=path: "server old would lose" in write(path), why=lambda path=path: write(path))
        assert json.loads(new.get("/v1/config/service-defaults?stale")) == []
        assert json.loads(new.get("/v1/catalog/service/api_shop?stale")) == []

        old.kill()
        old.run_from(Path(__file__).parents[2])
        old.start()
        wait_until(lambda: write("/v1/catalog/register") == "200 true")
        wait_until(lambda: '"applied"' in write(OWNER) or '"unchanged"' in write(OWNER), why=lambda: write(OWNER))
        wait_until(lambda: b"api_shop" in old.get(f"{OWNER}?stale"))
        (row,) = json.loads(old.get("/v1/health/service/api_shop?stale"))
        assert row["Service"]["Ports"][0]["ServicePort"] == 80
