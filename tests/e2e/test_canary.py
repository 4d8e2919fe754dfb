"""`mesh canary` for each protocol, on real sidecars."""

import contextlib
import http.client
import json
import threading
from collections.abc import Callable, Iterator

import pytest

from tests.e2e.echo_services import world
from tests.support.agents.proxies import CALLER, WORKERS
from tests.support.agents.proxy_fixtures import run_on
from tests.support.peers.http2_peers import GOOD

pytestmark = [
    pytest.mark.extended,
    pytest.mark.opposite_setting("protocol", reason="a canary makes a service without a protocol HTTP"),
]

PROTOCOLS = {"stock": "grpc", "cache": "tcp", "plain": "", "opaque": "", "detected": "auto", "relayed": "auto"}
PROTOCOLS |= {"polled": "auto", "stuck": "http"}
TRAILERS = {"v1": GOOD, "v2": GOOD, "broken": [(b"grpc-status", b"13")], "picky": [(b"grpc-status", b"3")]}


@pytest.fixture(scope="module")
def mesh(tmp_path_factory, proxies):
    with world(tmp_path_factory.mktemp("canary"), "-proxy-workers=1") as made:
        made.agent.put("/v1/config", {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": ""}})
        for service, protocol in PROTOCOLS.items():
            if protocol:
                made.agent.put("/v1/config", {"Kind": "service-defaults", "Name": service, "Protocol": protocol})
            for version, trailers in TRAILERS.items():
                if service == "stock":
                    made.serve_calls(service, f"{service}-{version}", trailers, version=version)
                elif version in ("v1", "v2"):
                    made.serve(service, f"{service}-{version}", version=version)
        down = made.serve("cache", "cache-down", version="down")
        down.shutdown()
        down.server_close()
        made.call_from("web", *PROTOCOLS)
        made.start_proxies(proxies)
        for service in ("cache", "plain", "opaque", "detected", "polled", "stuck"):
            made.wait(lambda one=service: made.ask(of=one).app)
        made.wait(lambda: call(made) == b"0")
        yield made


def call(mesh) -> bytes:
    with mesh.client("stock") as client:
        return client.answer(client.call()).grpc_status


@contextlib.contextmanager
def load(send: Callable[[], object]) -> Iterator[None]:
    is_over = threading.Event()

    def repeat() -> None:
        while not is_over.wait(0.005):
            with contextlib.suppress(OSError, http.client.HTTPException):
                send()

    thread = threading.Thread(target=repeat)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()


def canary(mesh, service: str, new: str, *flags: str, status: int = 0) -> str:
    common = ("-from", "v1", "-steps", "50,100", "-interval", "1s", "-min-requests", "10")
    return mesh.mesh("canary", service, "-to", new, *common, *flags, status=status)


def test_a_grpc_version_is_promoted_only_if_its_calls_succeed(mesh):
    with load(lambda: call(mesh)):
        assert "requests failed: 100 %" in canary(mesh, "stock", "broken", status=1)
        (listed,) = [one for one in json.loads(mesh.agent.get("/v1/mesh/canaries")) if one["Service"] == "stock"]
        assert (listed["State"], [one["State"] for one in listed["Steps"]]) == ("rolled-back", ["failed", "pending"])
        assert "ended with a client error: 100 %" in canary(mesh, "stock", "picky", status=1)
        events = [json.loads(line) for line in canary(mesh, "stock", "v2", "-format", "json").splitlines()]
    assert [(one["Event"], one["Percent"]) for one in events if one["Event"] != "waiting"] == [
        ("step", 50), ("passed", 50), ("step", 100), ("passed", 100), ("finished", 100),
    ]  # fmt: skip
    changes = json.loads(mesh.agent.get("/v1/mesh/history?service=stock"))["Changes"]
    assert changes[0]["Text"] == "finished: 100 % to v2, 0 % to v1"


def test_a_tcp_version_is_promoted_once_all_connections_follow_the_split(mesh, proxies):
    with load(lambda: mesh.ask(of="cache")):
        assert "down failed: " in canary(mesh, "cache", "down", status=1)
        mesh.wait(lambda: {mesh.ask(of="cache").app for _ in range(20)} == {"cache-v1"})
        with mesh.connect("cache") as pooled:
            pooled.sendall(b"GET / HTTP/1.1\r\n\r\n")
            assert pooled.recv(1)
            if proxies.is_envoy(CALLER):  # it ends the connection after its drain time, and the step waits for that
                canary(mesh, "cache", "v2", "-steps", "100")
                pooled.setblocking(False)
                while pooled.recv(65_536):  # raises BlockingIOError if it is still open
                    pass
                canary(mesh, "cache", "v2", "-steps", "0")
            else:
                assert "opened before the split" in canary(mesh, "cache", "v2", "-steps", "100", status=1)
    with load(lambda: mesh.ask(of="cache")):
        assert " connections in " in canary(mesh, "cache", "v2")
    assert {mesh.ask(of="cache").app for _ in range(20)} == {"cache-v2"}


@run_on(WORKERS)
def test_a_service_without_a_protocol_becomes_http_unless_its_traffic_is_not(mesh):
    with load(lambda: mesh.ask(of="plain")):
        assert " requests in " in canary(mesh, "plain", "v2")
    with mesh.connect("opaque") as caller:
        caller.sendall(b"PING\r\n")
        assert caller.recv(1)
    assert "its callers do not all send HTTP" in canary(mesh, "opaque", "v2", status=1)
    mesh.mesh("get", "Canary", "opaque", status=1)


@run_on(WORKERS)
def test_a_detected_protocol_is_split_by_requests_or_by_connections(mesh):
    def ping() -> bytes:
        with mesh.connect("relayed") as caller:
            caller.sendall(b"PING\r\n")
            return caller.makefile("rb").read()

    with load(lambda: mesh.ask(of="detected")):
        assert " requests in " in canary(mesh, "detected", "v2")
    mesh.wait(ping)
    with load(ping):
        assert " connections in " in canary(mesh, "relayed", "v2")
    permissions = [{"Action": "allow", "HTTP": {"PathPrefix": "/"}}]
    entry = {"Kind": "service-intentions", "Name": "relayed", "Sources": [{"Name": "web", "Permissions": permissions}]}
    mesh.agent.put("/v1/config", entry)
    denied = json.loads(mesh.agent.request("POST", "/v1/resources/explanation?source=web&destination=relayed")[1])
    assert (denied["DetectedProtocols"], denied["Allowed"]) == (["tcp"], False)
    assert "Protocol: auto (detected: http)." in mesh.mesh("explain", "-from", "web", "-to", "detected")
    assert "Protocol: auto (detected: tcp)." in mesh.mesh("explain", "-from", "web", "-to", "relayed")


@run_on(WORKERS)
def test_requests_that_hang_stop_a_canary_and_long_polls_do_not(mesh):
    released, callers = threading.Event(), []

    def send(path: str) -> None:
        for _ in range(3):
            mesh.ask(of="polled")
        callers.append(mesh.connect("polled"))
        callers[-1].sendall(f"GET {path} HTTP/1.1\r\nHost: polled\r\n\r\n".encode())

    for _ in range(30):  # an operation that has never succeeded could be a long poll
        mesh.ask("/pay", of="polled")
    mesh.apps["polled-v1"].held = {"/poll": released}
    mesh.apps["polled-v2"].held = {"/poll": released, "/pay": released}
    try:
        with load(lambda: send("/pay")):
            steps = ("-steps", "100", "-max-p99", "2s", "-min-requests", "40", "-interval", "30s")
            mesh.wait(lambda: len(callers) > 40)
            assert "requests are unfinished" in canary(mesh, "polled", "v2", *steps, status=1)
        with load(lambda: send("/poll")):
            assert "100 % to v2" in canary(mesh, "polled", "v2", "-max-error-rate", "10", "-interval", "2s")
    finally:
        released.set()
        for caller in callers:
            caller.close()


@run_on(WORKERS)
def test_a_version_whose_requests_all_hang_is_rolled_back(mesh):
    released, callers = threading.Event(), []
    mesh.apps["stuck-v2"].held = {"/": released}

    def send() -> None:
        callers.append(mesh.connect("stuck"))
        callers[-1].sendall(b"GET / HTTP/1.1\r\nHost: stuck\r\n\r\n")
        released.wait(0.05)

    try:
        with load(send):
            assert "requests are unfinished" in canary(mesh, "stuck", "v2", "-interval", "30s", status=1)
    finally:
        released.set()
        for caller in callers:
            caller.close()


@run_on(WORKERS)
def test_a_canary_can_follow_an_ordinary_release_that_followed_a_finished_canary(mesh):
    rollout = {"host": "plain", "from": "v8", "to": "v9", "percent": 100, "rollout": {"state": "finished"}}
    resource = {"apiVersion": "mesh/v1", "kind": "Canary", "metadata": {"name": "plain"}, "spec": rollout}
    mesh.agent.put("/v1/resources", resource)
    mesh.wait(lambda: {mesh.ask(of="plain").app for _ in range(20)} == {"plain-v1", "plain-v2"})
    assert "no healthy instance of v7" in canary(mesh, "plain", "v2", "-from", "v7", status=1)
    assert "0 % to v2, 100 % to v1" in canary(mesh, "plain", "v2", "-steps", "0")
