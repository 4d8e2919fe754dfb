"""The program `mesh-guard` in a pod's network namespace. It needs root, gcc, OpenSSL's headers and nft."""

import http.server
import ssl
import subprocess
import threading
from contextlib import closing, contextmanager

import pytest

from agent.system.netns.namespace import enter_namespace
from mesh.kubernetes.cni.rules import node_rules
from tests.k8s.host.cni_node import PATIENCE_S, Node, build_guard
from tests.support.host.needs import needs

pytestmark = needs("gcc", "ip", "nft", "openssl", as_root=True)


@pytest.fixture(scope="module")
def guard(tmp_path_factory):
    return build_guard(tmp_path_factory.mktemp("guard"))


@pytest.fixture
def pod(tmp_path):
    with closing(Node(tmp_path, plugin=None)) as node:
        yield node.pod()


def certificate(folder, name):
    """Create a self-signed certificate, and return its file, which also has the key."""
    path = folder / f"{name}.pem"
    key = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", "-")
    command = ("openssl", "req", "-x509", *key, "-subj", f"/CN={name}", "-addext", f"subjectAltName=DNS:{name}")
    path.write_bytes(subprocess.run(command, capture_output=True, check=True).stdout)
    return path


@contextmanager
def running(guard, pod, ca_pem=""):
    variables = {"MESH_CONTROLLER_URL": "https://localhost:9443", "MESH_CONTROLLER_CA": ca_pem}
    with enter_namespace(pod.descriptor):
        process = subprocess.Popen([guard, "shop/web/1"], env=variables, stderr=subprocess.PIPE, text=True)
    with process:
        try:
            yield process
        finally:
            process.terminate()


@contextmanager
def responding(pod, pem, status, body):
    """Serve one fixed response in place of the controller, and yield the requested paths."""
    paths = []

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            paths.append(self.path)
            self.send_response(status)
            self.end_headers()
            self.wfile.write(body)

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pem)
    with enter_namespace(pod.descriptor):
        server = http.server.HTTPServer(("127.0.0.1", 9443), Handler)
    server.socket = context.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, args=(0.01,)).start()
    with server:
        try:
            yield paths
        finally:
            server.shutdown()


@pytest.mark.parametrize("first", ["rules", "proxy"])
def test_the_guard_waits_for_both_the_rules_and_the_proxy(guard, pod, first):
    steps = {
        "rules": lambda: pod.run("nft", "-f", "-", given=node_rules(pod.workload())),
        "proxy": lambda: pod.listen(15001),
    }
    steps.pop(first)()
    with running(guard, pod) as process:
        assert process.stderr.readline().startswith("Waiting for the node agent")
        assert process.poll() is None
        steps.popitem()[1]()
        assert process.wait(PATIENCE_S) == 0


def test_the_guard_ends_when_the_controller_reports_that_the_pod_has_left_the_mesh(guard, pod, tmp_path):
    pem = certificate(tmp_path, "localhost")
    with responding(pod, pem, 200, b"true\n") as paths, running(guard, pod, pem.read_text()) as process:
        assert process.wait(PATIENCE_S) == 0
    assert paths == ["/v1/released/shop/web/1"]


@pytest.mark.parametrize(
    ("presented", "trusted", "status", "body"),
    [
        ("localhost", "localhost", 200, b"false\n"),
        ("localhost", "localhost", 503, b"true\n"),
        ("localhost", "another-ca", 200, b"true\n"),
        ("another-host", "another-host", 200, b"true\n"),
    ],
)
def test_no_other_response_ends_the_guard(guard, pod, tmp_path, presented, trusted, status, body):
    pems = {name: certificate(tmp_path, name) for name in {presented, trusted}}
    with responding(pod, pems[presented], status, body), running(guard, pod, pems[trusted].read_text()) as process:
        assert process.stderr.readline().startswith("Waiting for the node agent")
