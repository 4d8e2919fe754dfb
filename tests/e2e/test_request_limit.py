"""The limit on an instance's concurrent requests, with several workers and on Envoy."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.e2e.echo_services import world
from tests.support.agents.proxies import WORKERS
from tests.support.agents.proxy_fixtures import ALL_SIDES, run_on

pytestmark = pytest.mark.extended


@run_on(WORKERS, *ALL_SIDES)
def test_excess_requests_are_rejected_or_moved(tmp_path, proxies):
    released = threading.Event()
    with world(tmp_path, "-proxy-workers=3") as mesh, ThreadPoolExecutor(20) as pool:
        for name, protocol in (("api", "http"), ("pair", "http"), ("stock", "grpc")):
            mesh.agent.put("/v1/config", {"Kind": "service-defaults", "Name": name, "Protocol": protocol})
        mesh.call_from("web", "api", "pair", "stock")
        large = mesh.serve("pair", "large")
        mesh.proxy_config = {"max_inbound_requests": 2}
        api, small, stock = mesh.serve("api"), mesh.serve("pair", "small"), mesh.serve_calls("stock")
        mesh.start_proxies(proxies)
        mesh.wait(lambda: mesh.ask(of="api").app and mesh.ask(of="pair").app and large.seen and small.seen)
        if proxies.name == WORKERS:
            mesh.wait(lambda: len(json.loads(mesh.agent.get("/v1/agent/proxy/config"))["Workers"]) == 3)
        mesh.agent.wait_for_proxies()
        for app in (api, small, large):
            app.held["/held"], app.seen = released, 0
        respond = stock.answer
        stock.answer = lambda request: released.wait() and respond(request)

        try:
            held = [pool.submit(mesh.ask, "/held", of="api") for _ in range(2)]
            mesh.wait(lambda: api.seen == 2)
            for response in [mesh.ask(of="api") for _ in range(12)]:
                assert (response.status, response.headers["x-envoy-overloaded"]) == (503, "true")
                assert "mesh-unreached" not in response.headers

            for sent in range(1, 9):
                held.append(pool.submit(mesh.ask, "/held", of="pair", method="POST"))
                mesh.wait(lambda sent=sent: small.seen + large.seen == sent or held[-1].done())
            assert small.seen == 2

            with mesh.client("stock") as client:
                calls = [client.call() for _ in range(2)]
                mesh.wait(lambda: stock.connections)
                assert client.answer(client.call()).grpc_status == b"14"
                released.set()
                assert [client.answer(call).grpc_status for call in calls] == [b"0", b"0"]
        finally:
            released.set()
        assert {call.result().status for call in held} == {200}
        assert mesh.ask(of="api").status == 200
