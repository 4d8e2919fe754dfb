"""The failing and the slow route of a service come first, with no configuration."""

import json
import threading

import pytest

from tests.e2e.echo_services import world

pytestmark = pytest.mark.extended


def test_traffic_and_check_name_the_failing_and_the_slow_route(tmp_path, proxies):
    config = tmp_path / "prometheus.json"
    config.write_text(json.dumps({"telemetry": {"prometheus_retention_time": "1m"}}))
    with world(tmp_path, "-proxy-workers=1", f"-config-file={config}") as mesh:
        is_envoy = proxies.is_envoy("callee")
        for name, protocol in (("api", "http"), ("stock", "grpc")):
            mesh.agent.put("/v1/config", {"Kind": "service-defaults", "Name": name, "Protocol": protocol})
        denied = [{"Action": "deny", "HTTP": {"PathPrefix": "/admin"}}]
        sources = [{"Name": "web", "Permissions": denied}]
        mesh.agent.put("/v1/config", {"Kind": "service-intentions", "Name": "api", "Sources": sources})
        mesh.serve_calls("stock")
        mesh.call_from("web", "api", "stock")
        mesh.proxy_config = {"route_labels": not is_envoy}
        app = mesh.serve("api")
        mesh.start_proxies(proxies)
        mesh.wait(lambda: mesh.ask(of="api").app)

        app.held["/report"] = threading.Event()
        threading.Timer(2.0, app.held["/report"].set).start()
        mesh.ask("/report", of="api")
        for number in range(20):
            for app.status, path in ((200, "/admin"), (500, f"/orders/{number}"), (404, "/.env"), (200, "/cart")):
                mesh.ask(path, of="api")
        with mesh.client("stock") as client:
            client.answer(client.call())

        def routes(service):
            return json.loads(mesh.agent.get(f"/v1/mesh/routes/{service}"))["Routes"]

        mesh.wait(lambda: routes("stock") and sum(one["Failed"] for one in routes("api")) == 20)
        assert [one["Method"] for one in routes("stock")] == ["gRPC"]
        names = [line.partition("  ")[0] for line in mesh.mesh("traffic", "api").partition("\n\n")[2].splitlines()]
        assert names[:3] == ["ROUTE", "GET /orders/*", "GET /report"]
        assert set(names[3:]) == {"GET /", "GET /cart", "(other)"}
        assert "failing routes: GET /orders/* (100 %)" in mesh.mesh("check", status=1)
        if not is_envoy:
            lines = mesh.agent.get("/v1/agent/metrics?format=prometheus").decode().splitlines()
            failures = [one for one in lines if one.startswith("mesh_route_failures_total")]
            assert any(one.endswith('route="/orders/*"} 20') for one in failures)
            assert all('local_cluster="api"' in one for one in failures)
