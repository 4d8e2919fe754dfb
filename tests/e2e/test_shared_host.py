"""Two services with their own tokens on one real agent: config entries, later registrations and the probe port."""

import http.client
import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from tests.support.agents.processes import AgentProcess, wait_until
from tests.support.host.loopback import free_ports

pytestmark = pytest.mark.extended

MANAGEMENT = "5f0c6a52-8a4e-4b0c-9d57-1c2e3f4a5b6c"
PROBE_PORT = 8505
REGISTER = "/v1/agent/service/register"


class Billing(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(204)
        self.end_headers()

    def log_message(self, *_args: object) -> None:
        pass


class Host(AgentProcess):
    def call(self, port: int, path: str, method: str = "GET", body: object = None, token: str = "") -> tuple[int, str]:
        connection = http.client.HTTPConnection(self.address, port, timeout=20)
        try:
            connection.request(method, path, None if body is None else json.dumps(body), {"X-Consul-Token": token})
            response = connection.getresponse()
            return response.status, response.read().decode()
        except OSError, http.client.HTTPException:
            return 0, ""
        finally:
            connection.close()

    def write(self, path: str, body: object, token: str = MANAGEMENT) -> str:
        status, text = self.call(self.http, path, "PUT", body, token)
        assert status == 200, text
        return text

    def read(self, path: str) -> str:
        return self.call(self.http, path, token=MANAGEMENT)[1]

    def expect(self, port: int, status: int) -> None:
        wait_until(lambda: self.call(port, "/invoices")[0] == status, why=self.log.read_text)


@pytest.fixture
def host(tmp_path):
    acl = {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": MANAGEMENT}}
    flags = ("-server", "-bootstrap-expect=1", "-proxy-workers=1", f"-probe-port={PROBE_PORT}")
    made = Host("s1", tmp_path, *flags, settings={"acl": acl})
    made.start()
    try:
        wait_until(lambda: "SecretID" in made.read("/v1/acl/token/self"), why=made.log.read_text)
        yield made
    finally:
        made.kill()
        made.kill_workers()


@pytest.fixture
def billing_port():
    with ThreadingHTTPServer(("127.0.0.1", 0), Billing) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        yield server.server_port
        server.shutdown()


def test_a_sidecar_loses_the_ports_and_checks_of_a_service_that_is_registered_later(host, billing_port):
    shop = json.loads(host.write("/v1/acl/token", {"ServiceIdentities": [{"ServiceName": "shop"}]}))["SecretID"]
    shop_port, opened, opened_by_entry = free_ports(3)

    def register_shop(**expose: object) -> None:
        proxy = {"DestinationServiceName": "shop", "DestinationServiceID": "billing", "LocalServicePort": shop_port}
        body = {"Name": "shop-sidecar-proxy", "Kind": "connect-proxy", "Port": 21000}
        host.write(REGISTER, body | {"Proxy": proxy | {"Expose": expose}}, shop)

    def path_at(port: int) -> list[dict]:
        return [{"Path": "/invoices", "ListenerPort": port, "LocalPathPort": billing_port}]

    def problems() -> str:
        return host.read("/v1/agent/proxy/config?service=shop")

    register_shop(Checks=True, Paths=path_at(opened))
    host.expect(opened, 204)  # the port of a program that nobody has registered
    checks = [{"HTTP": f"http://127.0.0.1:{billing_port}/", "Interval": "1s"}, {"CheckID": "login", "TTL": "1h"}]
    host.write(REGISTER, {"Name": "billing", "Port": billing_port, "Checks": checks})
    host.expect(opened, 0)
    assert f"port {billing_port} is also used by service billing" in problems()
    assert "DestinationServiceID is ignored" in problems()
    assert json.loads(host.read("/v1/agent/checks"))["service:billing:1"]["ExposedPort"] == 0

    register_shop()
    entry = {"Kind": "service-defaults", "Name": "shop", "Expose": {"Paths": path_at(opened_by_entry)}}
    host.write("/v1/config", entry)
    wait_until(lambda: f"{opened_by_entry} is not served" in problems(), why=problems)
    host.expect(opened_by_entry, 0)

    host.write("/v1/agent/check/update/login", {"Status": "critical", "Output": "hunter2"})
    wait_until(lambda: "not ready" in host.call(PROBE_PORT, "/ready")[1])
    assert len({host.call(PROBE_PORT, path) for path in ("/ready", "/ready/billing", "/ready/none")}) == 1
    assert "billing" not in host.call(PROBE_PORT, "/ready")[1]

    host.write("/v1/agent/check/register", {"Name": "disk", "TTL": "1h", "Notes": "of the node"})
    host.write("/v1/acl/policy", {"Name": "reader", "Rules": 'service "billing" { policy = "read" }'})
    reader = json.loads(host.write("/v1/acl/token", {"Policies": [{"Name": "reader"}]}))["SecretID"]
    for token, sees_node in ((MANAGEMENT, True), (reader, False)):
        health = host.call(host.http, "/v1/agent/health/service/id/billing", token=token)[1]
        assert "hunter2" in health
        assert ("of the node" in health) == sees_node

    host.write("/v1/acl/mode", {"Mode": "warn"})
    host.expect(opened_by_entry, 204)
    host.write("/v1/acl/mode", {"Mode": "deny"})
    host.expect(opened_by_entry, 0)
