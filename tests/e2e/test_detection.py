"""The protocol `auto` on real sidecars, in a cluster that began with `tcp`."""

import json

import pytest

from tests.e2e.echo_services import world
from tests.support.agents.proxies import WORKERS
from tests.support.agents.proxy_fixtures import run_on
from tests.support.peers.http2_peers import GOOD

pytestmark = pytest.mark.extended

AUTO = {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "auto"}}
BY_PATH = {"Name": "web", "Permissions": [{"Action": "allow", "HTTP": {"PathPrefix": "/"}}]}


@run_on(WORKERS)
@pytest.mark.opposite_setting("protocol", reason="the test turns detection on")
def test_turning_detection_on_keeps_http_and_grpc_working(tmp_path, proxies):
    with world(tmp_path, "-proxy-workers=1") as mesh:

        def call() -> bool:
            with mesh.client("stock") as client:
                return client.answer(client.call()).grpc_status == b"0"

        def protocols() -> set[str]:
            edges = json.loads(mesh.agent.get("/v1/mesh/traffic"))["Edges"]
            return {one["Protocol"] for one in edges if one["Destination"] == "plain"}

        mesh.agent.put("/v1/config", AUTO | {"Config": {}})
        mesh.serve("plain", "plain-v1")
        mesh.serve_calls("stock", "stock-v1", GOOD)
        mesh.call_from("web", "plain", "stock")
        mesh.start_proxies(proxies)
        mesh.wait(lambda: mesh.ask(of="plain").app and protocols())
        assert protocols() == {"tcp"}

        mesh.agent.put("/v1/config", AUTO)
        mesh.agent.put("/v1/config", {"Kind": "service-intentions", "Name": "stock", "Sources": [BY_PATH]})
        mesh.wait(lambda: mesh.ask(of="plain").app and "http" in protocols())
        mesh.wait(call)
