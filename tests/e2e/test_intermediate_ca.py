"""Traffic through real sidecars while the service CA moves under a company's CA, retires roots and is restored."""

import json
import socket
import ssl
import time
from contextlib import nullcontext

import pytest

from mesh.ca.leaf import pem_to_der
from mesh.ca.svid import verify_chain
from tests.e2e.commands import run_mesh
from tests.support.agents.meshed_cluster import API_SIDECAR_PORT, TO_API, meshed
from tests.support.agents.processes import wait_until
from tests.support.agents.proxies import CALLEE, CALLER
from tests.support.credentials.company_ca import CompanyCa
from tests.support.peers.socket_peers import Load, Peer, get

pytestmark = pytest.mark.extended


def caller_with_copied_key(world, folder):
    """Copy the current certificate of `web`. Return a function that connects to the sidecar of `api` with it."""
    leaf = json.loads(world.web.get("/v1/agent/connect/ca/leaf/web"))
    (folder / "copied.pem").write_text(leaf["CertPEM"] + leaf["PrivateKeyPEM"])
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.load_cert_chain(folder / "copied.pem")

    return lambda: context.wrap_socket(socket.create_connection((world.api_on[-1].address, API_SIDECAR_PORT), 60))


def is_served(connect):
    """Return whether a request succeeds on the connection that `connect` returns as a context manager."""
    try:
        with connect() as connection:
            return get("", 0, peer=Peer(connection))[0] == 200
    except ssl.SSLError, ConnectionError, AssertionError:
        return False


def test_importing_retiring_and_restoring_cost_no_request_and_keep_an_old_certificate_out(tmp_path, proxies):
    settings = {"connect": {"test_ca_leaf_root_change_spread": "1s"}, **proxies.agent_settings()}
    if proxies.is_envoy(CALLEE):
        proxies.envoys.drain_s = 10  # a retired root drains the connections
    root = CompanyCa(time.time())
    issuing = root.below("Issuing").below("Platform")  # the longest chain that proxies accept
    with meshed(tmp_path, "-proxy-workers=1", servers=1, proxies=proxies, settings=settings) as world:
        [server], (caller, _) = world.cluster.servers, world.cluster.clients

        def replace_intermediate():
            chain = issuing.sign(run_mesh(server, "connect", "ca", "csr").stdout, name="Mesh")  # the same subject
            run_mesh(server, "connect", "ca", "import", "-", stdin=chain)
            output = run_mesh(server, "connect", "ca", "retire").stdout
            assert ("--drain-time-s" in output) == any(map(proxies.is_envoy, (CALLER, CALLEE)))
            load.wait(50)

        with Load(world.web.address, TO_API) as load:
            load.wait(50)
            replace_intermediate()
            connect, backup = caller_with_copied_key(world, tmp_path), str(tmp_path / "backup.snap")
            run_mesh(server, "snapshot", "save", backup)
            assert "ca csr" in run_mesh(server, "tls", "revoke", "-compromised", "lost", status=1).stderr
            assert "compromised node lost" in run_mesh(server, "connect", "ca", "retire", status=1).stderr
            with connect() as held:
                assert is_served(lambda: nullcontext(held))
                replace_intermediate()
                assert not is_served(connect)
                wait_until(lambda: not is_served(lambda: nullcontext(held)))

            roots = server.get("/v1/connect/ca/roots?pem=true")
            run_mesh(server, "snapshot", "restore", backup)
            assert server.get("/v1/connect/ca/roots?pem=true") == roots
            load.wait(50)
            run_mesh(server, "connect", "ca", "retire")  # returns once the proxies trust only the servers' roots
            assert not is_served(connect)
            load.wait(50)
            assert load.failures == []
        [active] = json.loads(server.get("/v1/connect/ca/roots"))["Roots"]
        assert len(active["IssuerChain"]) == 3
        leaf = json.loads(caller.get("/v1/agent/connect/ca/leaf/web"))["CertPEM"]
        verify_chain(pem_to_der(leaf), pem_to_der(root.chain_pem), now_s=time.time())
        assert "intermediate CA certificate is valid" in run_mesh(server, "check", "-format=json", status=None).stdout
        assert "is your own and was kept" in run_mesh(server, "tls", "renew-secrets").stderr
        assert [root["ID"] for root in json.loads(server.get("/v1/connect/ca/roots"))["Roots"]] == [active["ID"]]

        run_mesh(server, "tls", "renew-secrets", "-self-signed")
        caller.kill()
        assert f"{caller.name}: " in run_mesh(server, "connect", "ca", "retire", "-wait=0", status=1).stderr
        run_mesh(server, "connect", "ca", "retire", "-force")
        [active] = json.loads(server.get("/v1/connect/ca/roots"))["Roots"]
        assert "IssuerChain" not in active
