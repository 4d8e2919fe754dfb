"""h2spec at a sidecar's and a gateway's ports, and a gateway with many routes that change under load."""

import re
import subprocess
from pathlib import Path

import pytest
from msgspec.structs import replace

from agent.dataplane.control import Ack
from mesh.proxy.sidecar_config import TerminatedTls
from tests.agent.dataplane.recording_application import RecordingApplication
from tests.support.gateways.gateway_agent import gateway_mesh
from tests.support.gateways.gateway_api import gateway, route, to
from tests.support.gateways.gateway_listeners import PORT, with_gateway
from tests.support.peers.external_servers import ExternalCa
from tests.support.peers.socket_peers import Load
from tests.support.sidecars.mesh_pair import Pair

H2SPEC = Path(__file__).parents[2] / ".tools/h2spec/h2spec"
TLS_PORT = 9443
# These ports also serve HTTP/1.1, so they respond with 400 before they close the connection.
KNOWN_FAILURES = ["2: Sends invalid connection preface"]
# A sidecar lets its application open as many streams as fit into memory. Section 5.1.2 would open them all.
_SECTIONS = (3, 4, *(f"5.1/{case}" for case in range(1, 14)), "5.1.1", "5.3", "5.4", "5.5", 6, 7, 8)
WITHOUT_STREAM_LIMIT = ("generic", "hpack", *(f"http2/{section}" for section in _SECTIONS))


@pytest.fixture(scope="module")
def hops(tmp_path_factory):
    pair = Pair(tmp_path_factory.mktemp("worker"))
    hops = pair.hops()
    config = with_gateway(hops.apply(), pair.authority, pair.next_version())
    *sidecars, edge = config.sidecars
    (plain,) = edge.gateway
    chain = replace(plain.chains[0], tls=TerminatedTls((ExternalCa().issue("shop.example"),)))
    edge = replace(edge, gateway=(plain, replace(plain, bind_port=TLS_PORT, chains=(chain,))))
    assert pair.worker.configure(replace(config, sidecars=(*sidecars, edge))) == Ack(config.version)
    RecordingApplication(hops.listener)
    yield hops
    hops.close()
    pair.close()


@pytest.mark.skipif(not H2SPEC.exists(), reason="needs `.ci/install h2spec`")
@pytest.mark.parametrize("listener", ["sidecar", "gateway", "gateway with TLS"])
def test_h2spec(hops, listener):
    port = {"sidecar": hops.outbound_port, "gateway": PORT, "gateway with TLS": TLS_PORT}[listener]
    command = [H2SPEC, "-h", hops.address, "-p", str(port), "-o", "20", "-P", "/a-response-of-some-length"]
    if port == TLS_PORT:
        command += ["--tls", "--insecure"]
    elif listener == "sidecar":
        command += WITHOUT_STREAM_LIMIT
    output = subprocess.run(command, capture_output=True, text=True, timeout=200, check=False).stdout

    assert re.findall(r"× (.*)", output.partition("Failures:")[2]) == KNOWN_FAILURES, output
    assert ("144 tests, 143 passed" if listener == "sidecar" else "145 tests, 144 passed") in output, output
    assert hops.pair.worker.counter("mesh_worker_handler_faults") == 0, hops.pair.worker.log.read_text()


@pytest.mark.opposite_setting("hide_error_details", reason="the body of a 404 shows that a route's host is gone too")
def test_no_request_fails_while_routes_are_added_changed_and_removed(tmp_path):
    def at(name, backend="web", host="test"):
        return route(name, to(backend, "" if name == "steady" else f"/{name}", port=8080), hostnames=[host])

    with gateway_mesh(tmp_path) as mesh:
        mesh.backend("web")
        mesh.backend("other")
        address = mesh.gateway("edge")
        many = [at(f"r{number}", f"absent-{number}", f"h{number % 2 and number}.example") for number in range(300)]
        mesh.apply(gateway(), at("steady"), *many)
        mesh.wait(80, host="test")
        with Load(address, mesh.port(80), requests_per_s=200) as load:
            for number in range(5):
                mesh.apply(at(f"new{number}", "other"), at("steady", ("other", "web")[number % 2]))
                mesh.wait(80, f"/new{number}", host="test", until=lambda response: response.backend == "other")
                mesh.apply(many[number], method="DELETE")
                load.wait(20)

        assert load.failures == []
        assert mesh.request(80, "/r299", host="h299.example").status == 500
        assert mesh.wait(80, "/r3", host="h3.example", until=404).body == "no host matches the request's Host header"
