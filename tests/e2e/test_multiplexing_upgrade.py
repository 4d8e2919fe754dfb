"""Concurrent calls between this sidecar and one of the previous release."""

import contextlib
from pathlib import Path

import pytest

from agent.dataplane.control import Ack
from mesh.proxy.sidecar_config import WorkerConfig
from tests.e2e.releases import each_upgrade
from tests.support.agents.workers import WorkerProcess
from tests.support.host.needs import needs_history
from tests.support.sidecars.mesh_pair import Pair
from tests.tools.record_release import checkout

pytestmark = [pytest.mark.extended, needs_history]


@each_upgrade
@pytest.mark.parametrize("protocol", ["http", "tcp"])
def test_concurrent_requests_pass_to_and_from_the_previous_release(tmp_path: Path, release: str, protocol: str) -> None:
    (tmp_path / "old").mkdir()
    with (
        contextlib.closing(Pair(tmp_path)) as pair,
        contextlib.closing(WorkerProcess(tmp_path / "old", checkout=checkout(release))) as old,
    ):
        for caller, callee in ((pair.worker, old), (old, pair.worker)):
            hops = pair.hops(protocol=protocol)
            web, api = hops.apply().sidecars
            for worker, sidecars in ((pair.worker, ()), (caller, (web,)), (callee, (api,))):
                version = pair.next_version()
                assert worker.configure(WorkerConfig(version, sidecars)) == Ack(version)
            clients = [hops.client() for _ in range(4)]
            for client in clients:
                client.send(b"GET / HTTP/1.1\r\nHost: api\r\n\r\n")
            apps = [hops.app() for _ in clients]
            for app in apps:  # before any response, whose connection a later request would take instead of its own
                app.read_head()
            for app in apps:
                app.send(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")
            assert {(head[:4], body) for head, body in (one.read_message() for one in clients)} == {(b"HTTP", b"ok")}
        pair.end_test()
