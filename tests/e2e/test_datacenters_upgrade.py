"""Two datacenters of the previous release are upgraded. An earlier upgrade has given them the protocol tcp."""

import json
import socket
from contextlib import ExitStack, closing

import pytest

from mesh.model.config.ownership import MIGRATED_KEY
from tests.e2e.commands import run_mesh
from tests.e2e.releases import each_upgrade
from tests.support.agents.processes import AgentProcess, Cluster, wait_until
from tests.support.host.needs import needs_history
from tests.support.peers.socket_peers import TIMEOUT_S, Application, Peer, get
from tests.tools.record_release import ROOT, checkout

pytestmark = [pytest.mark.extended, needs_history]

API_PORT, DB_PORT = 8080, 5432
TO_API, TO_DB, TO_REMOTE_API, TO_REMOTE_DB = 9191, 9192, 9193, 9194
SETTINGS = {"primary_datacenter": "dc1", "leave_on_terminate": False, "retry_interval_wan": "250ms"}
MIGRATED_TCP = {
    "Kind": "proxy-defaults",
    "Name": "global",
    "Meta": {MIGRATED_KEY: "protocol"},
    "Config": {"protocol": "tcp"},
}
ROUTE = {
    "apiVersion": "networking.istio.io/v1",
    "kind": "VirtualService",
    "metadata": {"name": "api"},
    "spec": {
        "hosts": ["api"],
        "http": [
            {"match": [{"uri": {"exact": "/routed"}}], "directResponse": {"status": 202, "body": {"string": "routed"}}},
            {"route": [{"destination": {"host": "api"}}]},
        ],
    },
}


def serve(stack, agent, other_datacenter):
    """Run `api` and `db`, and register `web`, which calls them in both datacenters."""
    stack.callback(Application(agent.address, API_PORT, name=agent.name).stop)
    stack.callback(Application(agent.address, DB_PORT, kind="tcp").stop)
    agent.register("api", API_PORT, sidecar_port=21000)
    agent.register("db", DB_PORT, sidecar_port=21001)
    upstreams = [
        {"destination_name": name, "datacenter": where, "local_bind_address": agent.address, "local_bind_port": port}
        for name, where, port in (
            ("api", "", TO_API),
            ("db", "", TO_DB),
            ("api", other_datacenter, TO_REMOTE_API),
            ("db", other_datacenter, TO_REMOTE_DB),
        )
    ]
    agent.register("web", 8081, sidecar_port=21002, proxy={"upstreams": upstreams})


def echo(agent, port):
    with closing(Peer(socket.create_connection((agent.address, port), TIMEOUT_S))) as stream:
        stream.send(b"\0ping")
        return stream.read(5)


def results(agent):
    try:
        requests = [get(agent.address, to, path=path) for to in (TO_API, TO_REMOTE_API) for path in ("/routed", "/")]
        return [*requests, echo(agent, TO_DB), echo(agent, TO_REMOTE_DB)]
    except (OSError, AssertionError) as error:
        return [repr(error)]


def expected(agent, other):
    routed = 202, b"routed"
    return [routed, (200, agent.name.encode()), routed, (200, other.name.encode()), b"\0ping", b"\0ping"]


def protocol_of(agent):
    """Return the mesh-wide protocol and its source, as `mesh defaults` lists them."""
    row = next(line for line in run_mesh(agent, "defaults").stdout.splitlines() if line.startswith("protocol"))
    return " ".join(row.split()[1:-1])


def db_protocol(agent):
    return json.loads(agent.get("/v1/discovery-chain/db"))["Chain"]["Protocol"]


@each_upgrade
def test_routed_and_tcp_calls_work_at_each_step_of_an_upgrade_that_begins_with_the_secondary(tmp_path, release):
    flags, given = ("-server", "-bootstrap", "-proxy-workers=1"), {"settings": SETTINGS, "checkout": checkout(release)}
    primary = AgentProcess("s1", tmp_path, *flags, **given)
    secondary = AgentProcess("s2", tmp_path, *flags, "-datacenter=dc2", f"-retry-join-wan={primary.address}", **given)
    pairs = (primary, secondary), (secondary, primary)

    def assert_calls_work(step):
        primary.put("/v1/config", {"Kind": "service-defaults", "Name": step})
        wait_until(lambda: secondary.get(f"/v1/config/service-defaults/{step}"), why=secondary.log.read_text)
        for agent, other in pairs:
            agent.wait_for_proxies()
            assert results(agent) == expected(agent, other), f"{step}, from {agent.name}"

    def upgrade(agent):
        agent.stop()
        agent.run_from(ROOT)
        agent.start()
        agent.wait_ready()

    with closing(Cluster([primary, secondary], [])) as both, ExitStack() as stack:
        for agent in both.agents:
            agent.start()
            agent.wait_ready()
        primary.put("/v1/config", MIGRATED_TCP)
        primary.put("/v1/resources", ROUTE)
        serve(stack, primary, "dc2")
        serve(stack, secondary, "dc1")
        wait_until(
            lambda: all(results(agent) == expected(agent, other) for agent, other in pairs),
            why=lambda: str([results(agent) for agent in both.agents]),
        )

        upgrade(secondary)
        assert_calls_work("secondary-upgraded")
        assert [db_protocol(agent) for agent in both.agents] == ["tcp", "tcp"]

        upgrade(primary)
        wait_until(lambda: protocol_of(primary) == "tcp proxy-defaults (from the upgrade)")
        assert_calls_work("primary-upgraded")
        assert protocol_of(secondary) == "tcp proxy-defaults (from the upgrade)"
        assert [db_protocol(agent) for agent in both.agents] == ["tcp", "tcp"]

        run_mesh(primary, "defaults", "-update")
        assert_calls_work("defaults-updated")
        assert [protocol_of(agent) for agent in both.agents] == ["auto built in"] * 2
        assert [db_protocol(agent) for agent in both.agents] == ["auto", "auto"]
