"""`mesh service revoke` ends a host's calls under that name, whether or not the host follows the order."""

import socket
import subprocess
import sys
from contextlib import closing, suppress

import pytest

from tests.e2e.commands import run_mesh
from tests.support.agents.meshed_cluster import APP_PORT, TO_API, TO_ECHO, WEB_SIDECAR_PORT, meshed
from tests.support.agents.processes import wait_until
from tests.support.agents.proxies import CALLEE, WORKERS
from tests.support.agents.proxy_fixtures import run_on
from tests.support.host.deadlines import DEADLINE_S
from tests.support.host.loopback import free_ports
from tests.support.peers.socket_peers import get

pytestmark = pytest.mark.extended


def echoes(sock):
    with suppress(ConnectionError):
        sock.sendall(b"x")
        return sock.recv(1) == b"x"
    return False


def stream_from(agent):
    return closing(socket.create_connection((agent.address, TO_ECHO), DEADLINE_S))


def is_served(agent):
    with suppress(OSError, AssertionError), stream_from(agent) as stream:
        return echoes(stream) and get(agent.address, TO_API)[0] == 200
    return False


@pytest.fixture
def world(tmp_path, proxies):
    with meshed(tmp_path, "-proxy-workers=1", servers=1, proxies=proxies, settings=proxies.agent_settings()) as made:
        yield made


@run_on(WORKERS, CALLEE)
def test_other_sidecars_reject_a_caller_whose_host_ignores_the_order(world, proxies):
    [server], revoked, other = world.cluster.servers, world.web, world.api_on[-1]
    other.register("web", APP_PORT, sidecar_port=WEB_SIDECAR_PORT, upstreams={"api": TO_API, "echo": TO_ECHO})
    revoked.put("/v1/agent/service/deregister/api", None)
    world.wait_instances(other.name)
    wait_until(lambda: is_served(other) and is_served(revoked))
    run_mesh(server, "service", "grant", f"web={revoked.name}")
    with stream_from(revoked) as stream, stream_from(other) as unaffected:
        assert (echoes(stream), echoes(unaffected)) == (True, True)
        revoked.freeze()  # its workers keep their certificates and pooled connections
        try:
            run_mesh(server, "service", "revoke", f"web={revoked.name}")
            wait_until(lambda: not echoes(stream) and world.ask()[0] != 200)
            assert {world.ask()[0] for _ in range(10)} <= {403, 503}
            with stream_from(revoked) as later:
                assert not echoes(later)
            assert is_served(other)
            if proxies.registration(CALLEE):  # Envoy can only drain all connections of a port
                proxies.envoys.running.pop((revoked, "api")).kill()
            else:
                assert echoes(unaffected)
        finally:
            revoked.thaw()
    wait_until(lambda: is_served(revoked))  # without ACLs, the host gets a new certificate, as after a grant


def test_a_caller_closes_its_connections_to_a_revoked_instance(tmp_path):
    with meshed(tmp_path, "-proxy-workers=1", servers=1) as world:
        [server], revoked = world.cluster.servers, world.api_on[-1]
        run_mesh(server, "service", "grant", f"echo={revoked.name}")
        wait_until(lambda: is_served(world.web))
        with stream_from(world.web) as stream:
            assert echoes(stream)
            revoked.freeze()
            try:
                run_mesh(server, "service", "revoke", f"echo={revoked.name}")
                wait_until(lambda: not echoes(stream))
            finally:
                revoked.thaw()


@pytest.mark.parametrize("reason", ["was revoked", "was retired"])
def test_a_forwarding_command_closes_its_connections_to_a_distrusted_instance(tmp_path, reason):
    with meshed(tmp_path, "-proxy-workers=1", servers=1) as world:
        [server], revoked = world.cluster.servers, world.api_on[-1]
        run_mesh(server, "service", "grant", f"echo={revoked.name}")
        wait_until(lambda: is_served(world.web))
        [port] = free_ports(1)
        flags = f"-http-addr={server.address}:{server.http}", "-service=web", f"-upstream=echo:{port}"
        command = sys.executable, "-m", "agent", "connect", "proxy", *flags
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as proxy:
            try:
                assert "Forwarding" in proxy.stdout.readline()
                with socket.create_connection(("127.0.0.1", port), DEADLINE_S) as stream:
                    assert echoes(stream)
                    revoked.freeze()
                    if reason == "was revoked":
                        run_mesh(server, "service", "revoke", f"echo={revoked.name}")
                    else:
                        server.put(
                            "/v1/connect/ca/configuration", {"Provider": "consul", "Config": {"PrivateKeyBits": 384}}
                        )
                        server.put("/v1/connect/ca/retire", {"Force": True})
                    wait_until(lambda: not echoes(stream))
            finally:
                revoked.thaw()
                proxy.terminate()
            assert reason in proxy.stdout.read()
