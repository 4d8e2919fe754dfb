"""The package of the previous release is upgraded on a server and a client, and the client returns to it."""

import http.client
import os
import re
import shutil
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from agent.upgrade.change import RELEASE
from mesh.agent_levels import PREVIOUS
from tests.packages.machines import COMPOSE_ROOT, DEADLINE_S, machines
from tests.packages.repeated_calls import get, repeating
from tests.packages.session_hosts import WEBSOCKETS, assert_open, set_up
from tests.packages.twin.deployment import released_deb
from tests.packages.workload_hosts import GRPC, INSTALL, PREVIOUS_RELEASE, START_ACCEPTING, workload_hosts
from tests.support.agents.processes import wait_until
from tests.tools.record_release import RELEASES

pytestmark = pytest.mark.turn(1, of=3)

INSTALL_PREVIOUS = "dpkg --install previous.deb"
RUNNING = "readlink /usr/lib/mesh/current && systemctl show -P MainPID mesh mesh-workloads"


@pytest.fixture
def hosts():
    """A server and a client. The client's unit and container keep sessions, and plain services call each other."""
    if not (dist := os.environ.get("MESH_PACKAGES")) or not GRPC.exists() or not WEBSOCKETS.exists():
        pytest.skip("needs the packages and `.ci/install compose_grpc compose_websockets`: run `.ci/run packages`")
    with machines(("server", "client"), Path(dist), COMPOSE_ROOT) as started:
        server, client = started.values()
        for host in (server, client):
            shutil.copy(released_deb(PREVIOUS_RELEASE), host.path("/root/previous.deb"))
            host.require(f"{INSTALL_PREVIOUS} && echo hello >/srv/index.html")
            host.require("systemd-run busybox httpd -f -p 127.0.0.1:8001 -h /srv")
        server.require(f"mesh init -address {server.address}")
        created = server.require("mesh join-token create -services report,job,web")
        client.require("mesh join " + re.findall(r"mesh1\.\S+", created)[0])
        set_up(server, client)
        server.require("mesh service add api -port 8001 -calls web:9001 -callers web -yes")
        client.require("mesh service add web -port 8001 -calls api:9001 -callers api -yes")
        for host in (server, client):
            host.eventually("curl -fsS 127.0.0.1:9001", "hello")
        yield server, client


def call(host):
    with closing(http.client.HTTPConnection("127.0.0.1", 9001, timeout=60)) as connection:
        return get(host, connection)


def test_an_upgrade_and_a_clients_rollback_need_no_acceptance_fail_no_call_and_close_no_connection(hosts):
    server, client = hosts

    def install(host, command, version):
        output = host.require(command)
        server.eventually(f"mesh members | grep '^{host.name} '", version)
        served = results.total()
        wait_until(lambda: results.total() > served + 200, timeout_s=DEADLINE_S)
        return output

    client.require("touch /srv/app/start-old")
    assert_open(client, 6)
    with repeating(partial(call, server), partial(call, client)) as results:
        for host, verdict in ((server, f"The upgrade to {RELEASE} changes no call"), (client, "may be upgraded")):
            assert verdict in install(host, INSTALL, RELEASE)
            assert_open(client, 6)
        client.require("touch /srv/app/start-new")  # the rollback also meets connections of this release's workers
        assert_open(client, 12)
        install(client, INSTALL_PREVIOUS, PREVIOUS.name)
        assert_open(client, 12)
    print(results)
    assert results.keys() == {(200, "hello\n")}


def test_the_package_stops_before_it_activates_beside_an_agent_that_is_too_old():
    with workload_hosts("host", release=RELEASES[-2]) as (host,):
        before = host.require(RUNNING)
        status, output = host.run(INSTALL)
        assert status
        assert PREVIOUS.name in output
        assert "keeps running" in output
        assert host.require(RUNNING) == before
        host.require(f"systemctl stop mesh && dpkg --configure --pending && {START_ACCEPTING}")
        host.eventually("mesh members", RELEASE)
