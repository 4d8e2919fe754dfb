"""The protocol `auto` on real sidecars, in a cluster that began without it."""

import json
import subprocess
import sys

import pytest

from tests.e2e.echo_services import world
from tests.support.agents.proxies import WORKERS
from tests.support.agents.proxy_fixtures import run_on
from tests.support.peers.http2_peers import GOOD

pytestmark = pytest.mark.extended

AUTO = {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "auto"}}
BY_PATH = {"Name": "web", "Permissions": [{"Action": "allow", "HTTP": {"PathPrefix": "/"}}]}


@run_on(WORKERS)
@pytest.mark.opposite_setting("protocol", reason="the hint is to turn detection on")
def test_following_the_hint_of_check_keeps_http_and_grpc_working(tmp_path, proxies):
    with world(tmp_path, "-proxy-workers=1") as mesh:

        def check() -> str:
            command = [sys.executable, "-m", "agent", "check", "-http-addr", mesh.agent.url]
            return subprocess.run(command, capture_output=True, text=True).stdout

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
        assert "hint: services: protocols: calls to plain are relayed as TCP" in check()

        mesh.agent.put("/v1/config", AUTO)
        mesh.agent.put("/v1/config", {"Kind": "service-intentions", "Name": "stock", "Sources": [BY_PATH]})
        mesh.wait(lambda: mesh.ask(of="plain").app and "http" in protocols())
        mesh.wait(call)
        assert "hint: services: protocols" not in check()
