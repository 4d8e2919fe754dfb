"""Real gRPC clients with keepalives notice a frozen instance through two sidecars, and upset no server."""

import contextlib
import os
import signal
import socket
import sys
import time

import grpc
import pytest
from msgspec.structs import replace

from agent.dataplane.control import Ack
from mesh.proxy.sidecar_config import WorkerConfig
from tests.interop import grpcio_peer
from tests.support.agents.processes import wait_until
from tests.support.agents.workers import Authority, WorkerProcess
from tests.support.crashes.processes import WatchedProcess
from tests.support.host.deadlines import DEADLINE_S
from tests.support.host.loopback import loopback_address
from tests.support.host.needs import needs, needs_history
from tests.tools.record_release import RELEASES, checkout

pytestmark = [pytest.mark.extended, pytest.mark.timing]

PROGRAMS = {"grpcio": [sys.executable, grpcio_peer.__file__], "grpc-go": ["keepalive_peer"]}
each_library = pytest.mark.parametrize("library", ["grpcio", pytest.param("grpc-go", marks=needs("keepalive_peer"))])
DIRECT, MESHED = "0", "1"  # the client's channels
QUIET_CALLS = 160  # 4 s without a failure, in which a client has connected again
PHASE_CALLS = 3  # the two channels' timers and turns are not in step


def is_listening(address):
    with socket.socket() as sock:
        return sock.connect_ex((address, 8080)) == 0


class Instances:
    """Two servers. The second one's sidecar has a worker of its own, as on another host."""

    def __init__(self, stack, folder, library, *, relays=False, release=None):
        self._stack, self._folder, self._program = stack, folder, PROGRAMS[library]
        self.addresses = [loopback_address(), loopback_address()]
        self.servers = [self.start(f"server{at}", "serve", f"{ip}:8080") for at, ip in enumerate(self.addresses)]
        authority = Authority()
        (web, first), (to_second, second) = (
            authority.two_hops(
                outbound_port=9191, inbound_port=21000, app_port=8080, address=address, protocol="tcp", detects=True,
                target={"detects": not relays, "request_timeout_s": 0, "waits_if_busy": True},
            ).sidecars
            for address in self.addresses
        )  # fmt: skip
        outbound = [
            replace(sidecar.outbound[0], detects=not relays, dialed_instance="api-1") for sidecar in (web, to_second)
        ]
        self.workers = [
            self._serve("near", replace(web, outbound=tuple(outbound)), first),
            self._serve("far", second, sources=release and checkout(release)),
        ]
        wait_until(lambda: all(map(is_listening, self.addresses)))

    def _serve(self, name, *sidecars, sources=None):
        (self._folder / name).mkdir()
        worker = WorkerProcess(self._folder / name, checkout=sources)
        self._stack.callback(worker.close)
        assert worker.configure(WorkerConfig(1, sidecars)) == Ack(1)
        return worker

    def start(self, name, *arguments):
        process = WatchedProcess([*self._program, *arguments], log=self._folder / name)
        self._stack.callback(process.wait, DEADLINE_S)
        self._stack.callback(process.terminate)
        return process

    def target(self, port):
        return ",".join(f"{address}:{port}" for address in self.addresses)

    def outcomes(self, since=0):
        lines = (self._folder / "client").read_text().splitlines()[:-1]
        return [tuple(line.split()) for line in lines[since:]]

    def wait_for_both_instances(self):
        since, wanted = len(self.outcomes()), {(channel, ip) for channel in (DIRECT, MESHED) for ip in self.addresses}
        wait_until(lambda: wanted <= set(self.outcomes(since)))


@contextlib.contextmanager
def frozen(processes):
    for process in processes:
        os.kill(process.pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for process in processes:
            os.kill(process.pid, signal.SIGCONT)


@each_library
@pytest.mark.parametrize(
    ("fault", "options"),
    [
        pytest.param("application", {}, id="application"),
        pytest.param("application", {"relays": True}, id="application behind a relay"),
        pytest.param("host", {}, id="host"),
        pytest.param("host", {"release": RELEASES[-1]}, id="host with the previous release", marks=needs_history),
    ],
)
def test_frozen_instance_fails_no_more_calls_than_without_mesh(tmp_path, library, fault, options):
    with contextlib.ExitStack() as stack:
        instances = Instances(stack, tmp_path, library, **options)
        instances.start("client", "call", instances.target(8080), instances.target(9191))
        instances.wait_for_both_instances()
        since = len(instances.outcomes())

        def has_settled():
            results = [result for _, result in instances.outcomes(since)]
            return "failed" in results and "failed" not in results[-QUIET_CALLS:]

        with frozen([instances.servers[1], *[instances.workers[1].process] * (fault == "host")]):
            wait_until(has_settled)
        instances.wait_for_both_instances()
        direct, meshed = (instances.outcomes(since).count((channel, "failed")) for channel in (DIRECT, MESHED))
        print(f"failed calls: {direct} without Mesh, {meshed} with it")
        assert meshed <= direct + PHASE_CALLS


@pytest.mark.parametrize("port", [8080, 9191], ids=["without Mesh", "with Mesh"])
def test_calls_that_wait_for_ready_outlast_a_closed_port(tmp_path, port):
    with contextlib.ExitStack() as stack:
        instances = Instances(stack, tmp_path, "grpcio")
        address = instances.addresses[1]
        channel = stack.enter_context(grpc.insecure_channel(f"{address}:{port}", (("grpc.enable_http_proxy", 0),)))
        check = channel.unary_unary(f"/{grpcio_peer.SERVICE}/Check")
        assert check(b"", timeout=DEADLINE_S) == grpcio_peer.SERVING
        instances.servers[1].terminate()
        instances.servers[1].wait(DEADLINE_S)
        time.sleep(0.5)  # until each peer has seen its connection end
        calls = [check.future(b"", timeout=DEADLINE_S, wait_for_ready=True) for _ in range(20)]
        time.sleep(3)  # several attempts to connect
        with pytest.raises(grpc.RpcError, match="UNAVAILABLE"):
            check(b"", timeout=DEADLINE_S)
        instances.start("successor", "serve", f"{address}:8080")
        assert [call.code() for call in calls] == [grpc.StatusCode.OK] * 20


@each_library
def test_fifty_clients_with_keepalives_never_upset_a_default_server(tmp_path, library):
    with contextlib.ExitStack() as stack:
        instances = Instances(stack, tmp_path, library)

        def watch(port):
            channel = stack.enter_context(
                grpc.insecure_channel(f"{instances.addresses[1]}:{port}", grpcio_peer.KEEPALIVE)
            )
            stream = channel.unary_stream(f"/{grpcio_peer.SERVICE}/Watch")(b"")
            assert next(stream) == grpcio_peer.SERVING
            return stream

        streams, direct = [watch(9191) for _ in range(50)], watch(8080)
        with pytest.raises(grpc.RpcError, match=r"(?i)too.many.pings"):
            next(direct)
        log = (tmp_path / "server1").read_text()
        time.sleep(4)  # as many PINGs again
        assert all(stream.is_active() for stream in streams)
        assert (tmp_path / "server1").read_text() == log
        assert instances.workers[1].counter("envoy_cluster_upstream_rq_total") == 50
