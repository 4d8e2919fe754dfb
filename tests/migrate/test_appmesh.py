"""Real requests under converted App Mesh resources, which must behave as App Mesh's user guide describes."""

import collections
import http.client
import http.server
import threading

import pytest
from click.testing import CliRunner

from agent.cli.main import cli
from tests.support.agents.processes import wait_until
from tests.support.gateways.gateway_agent import WAIT_S, gateway_mesh
from tests.support.host.loopback import loopback_address
from tests.support.migrate.app_mesh import gateway, gateway_route, node, provided, route, routed, text_of

UPSTREAMS = ("paint", "tiers", "flaky", "ledger", "pool", "vault")
STACK = """
Parameters:
  Domain: {Type: String}
Resources:
  Node:
    Type: AWS::AppMesh::VirtualNode
    Properties:
      MeshName: shop
      VirtualNodeName: flaky
      Spec:
        Listeners: [{PortMapping: {Port: 8080, Protocol: http}}]
        ServiceDiscovery: {DNS: {Hostname: !Sub "flaky.${Domain}"}}
  Router:
    Type: AWS::AppMesh::VirtualRouter
    Properties: {MeshName: shop, VirtualRouterName: flaky, Spec: {}}
  Service:
    Type: AWS::AppMesh::VirtualService
    Properties:
      MeshName: shop
      VirtualServiceName: !Sub "flaky.${Domain}"
      Spec: {Provider: {VirtualRouter: {VirtualRouterName: !GetAtt Router.VirtualRouterName}}}
  Retried:
    Type: AWS::AppMesh::Route
    Properties:
      MeshName: shop
      VirtualRouterName: flaky
      Spec:
        HttpRoute:
          Match: {Prefix: /retried}
          Action: &action {WeightedTargets: [{VirtualNode: !GetAtt Node.VirtualNodeName, Weight: 1}]}
          RetryPolicy: {MaxRetries: 4, PerRetryTimeout: {Unit: s, Value: 10}, HttpRetryEvents: [server-error]}
  Hurried:
    Type: AWS::AppMesh::Route
    Properties:
      MeshName: shop
      VirtualRouterName: flaky
      Spec: {HttpRoute: {Match: {Prefix: /hang}, Action: *action, Timeout: {PerRequest: {Unit: ms, Value: 200}}}}
  Other:
    Type: AWS::AppMesh::Route
    Properties: {MeshName: shop, VirtualRouterName: flaky, Spec: {HttpRoute: {Match: {Prefix: /}, Action: *action}}}
"""
PAINT_NODE = """
apiVersion: appmesh.k8s.aws/v1beta2
kind: VirtualNode
metadata: {name: paint-SHADE}
spec:
  podSelector: {matchLabels: {shade: SHADE}}
  listeners: [{portMapping: {port: 8080, protocol: http}}]
  serviceDiscovery:
    awsCloudMap: {namespaceName: shop.local, serviceName: paint, attributes: [{key: kind, value: SHADE}]}
"""
PAINT = """
apiVersion: appmesh.k8s.aws/v1beta2
kind: VirtualService
metadata: {name: paint}
spec: {awsName: paint.shop.local, provider: {virtualRouter: {virtualRouterRef: {name: paint}}}}
---
apiVersion: appmesh.k8s.aws/v1beta2
kind: VirtualRouter
metadata: {name: paint}
spec:
  routes:
  - name: split
    httpRoute:
      match: {prefix: /}
      action:
        weightedTargets:
        - {virtualNodeRef: {name: paint-light}, weight: 3}
        - {virtualNodeRef: {name: paint-dark}, weight: 1}
        - {virtualNodeRef: {name: paint-new}, weight: 0}
"""


def terraform(kind, **attributes):
    return {"mode": "managed", "type": f"aws_appmesh_{kind}", "instances": [{"attributes": attributes}]}


LEDGER = {
    "terraform_version": "1.9.0",
    "resources": [
        terraform(
            "virtual_node",
            name="books",
            mesh_name="shop",
            spec=[
                {
                    "listener": [{"port_mapping": [{"port": 8080, "protocol": "tcp"}], "tls": []}],
                    "service_discovery": [{"aws_cloud_map": [], "dns": [{"hostname": "books.shop.local"}]}],
                }
            ],
        ),
        terraform(
            "virtual_service",
            name="ledger.shop.local",
            mesh_name="shop",
            spec=[{"provider": [{"virtual_node": [{"virtual_node_name": "books"}], "virtual_router": []}]}],
        ),
    ],
}


def header(name, *, invert=False, **match):
    return {"prefix": "/", "headers": [{"name": name, "invert": invert, "match": match}]}


def whole_mesh():
    ten_minutes = {"unit": "s", "value": 600}
    ejection = {"maxServerErrors": 2, "maxEjectionPercent": 100, "interval": ten_minutes}
    return text_of(
        node("web", "paint", "tiers", "flaky", "ledger", "pool"),
        *(PAINT_NODE.replace("SHADE", shade) for shade in ("light", "dark", "new")),
        PAINT,
        STACK,
        LEDGER,
        node("gold"),
        node("plain"),
        *routed(
            "tiers",
            route({"prefix": "/"}, priority=900, plain=1),
            route(header("points", range={"start": 100, "end": 150}), priority=10, gold=1),
            route(header("mail", suffix="@shop.example"), priority=20, gold=1),
            route(header("plan", invert=True, prefix="free"), priority=30, gold=1),
            route({"prefix": "/", "method": "POST"}, priority=40, gold=1),
        ),
        *routed("orders", route({"prefix": "/gold"}, gold=1), route({"path": {"regex": "/id/[0-9]+"}}, plain=1)),
        node("pool", listener={"outlierDetection": ejection | {"baseEjectionDuration": ten_minutes}}),
        provided("pool"),
        node("vault"),
        provided("vault"),
        *gateway(
            "ingress",
            gateway_route({"prefix": "/"}, "tiers", hostname={"defaultTargetHostname": "DISABLED"}),
            gateway_route({"prefix": "/orders"}, "orders"),
            gateway_route({"prefix": "/old/", "hostname": {"suffix": ".example"}}, "tiers", prefix={"value": "/new/"}),
        ),
    )


class Scripted(http.server.BaseHTTPRequestHandler):
    """Responds with the status in the path's last segment, counts the requests, and holds those for /hang."""

    protocol_version = "HTTP/1.1"

    def do_GET(self):
        self.server.counts[self.path] += 1
        if self.path == "/hang":
            self.server.released.wait(WAIT_S)
            self.close_connection = True
            return
        self.send_response(self.server.status or int(self.path.rpartition("/")[2] or 200))
        self.send_header("content-length", "0")
        self.end_headers()

    def log_message(self, *_arguments):
        pass


class Converted:
    def __init__(self, mesh):
        self.mesh, self.servers, self.caller = mesh, {}, loopback_address()

    def scripted(self, name, instance, status=0):
        server = http.server.ThreadingHTTPServer((self.mesh.backend(name, instance, echo=False), 8080), Scripted)
        server.counts, server.released, server.status = collections.Counter(), threading.Event(), status
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        self.servers[instance] = server

    def call(self, upstream, path="/", method="GET", **headers):
        """Return the status and the instance that responded."""
        connection = http.client.HTTPConnection(self.caller, 9000 + UPSTREAMS.index(upstream), WAIT_S)
        try:
            connection.request(method, path, headers=headers)
            response = connection.getresponse()
            return response.status, response.getheader("x-backend", "")
        except OSError, http.client.HTTPException:
            return 0, ""
        finally:
            connection.close()

    def wait(self, expected, *arguments, **headers):
        wait_until(
            lambda: self.call(*arguments, **headers) == expected, timeout_s=WAIT_S, why=self.mesh.agent.log.read_text
        )


@pytest.fixture(scope="module")
def moved(tmp_path_factory):
    folder = tmp_path_factory.mktemp("appmesh")
    result = CliRunner().invoke(cli, ["migrate", "appmesh", "-", "-parameter", "Domain=shop.local"], input=whole_mesh())
    assert result.exit_code == 0, result.output
    (folder / "mesh.yaml").write_text(result.stdout)
    with gateway_mesh(folder) as mesh:
        mesh.command("apply", "-f", str(folder / "mesh.yaml"))
        moved = Converted(mesh)
        for shade in ("light", "dark", "new"):
            mesh.backend("paint", shade, shade=shade)
        for name in ("gold", "plain", "books", "vault"):
            mesh.backend(name)
        mesh.backend("pool", "healthy")
        moved.scripted("pool", "broken", 500)
        moved.scripted("flaky", "flaky")
        mesh.gateway("ingress")
        upstreams = [
            {"DestinationName": name, "LocalBindAddress": moved.caller, "LocalBindPort": 9000 + at}
            for at, name in enumerate(UPSTREAMS)
        ]
        sidecar = {"Port": 21000, "Proxy": {"Upstreams": upstreams}}
        body = {"Name": "web", "Address": moved.caller, "Port": 8080, "Connect": {"SidecarService": sidecar}}
        mesh.agent.put("/v1/agent/service/register", body)
        try:
            yield moved
        finally:
            for server in moved.servers.values():
                server.released.set()
                server.shutdown()
                server.server_close()


def test_weights_split_requests_among_the_nodes_of_a_cloud_map_service(moved):
    for shade in ("light", "dark"):
        moved.wait((200, shade), "paint")
    counts = collections.Counter(moved.call("paint") for _ in range(200))
    assert counts.keys() == {(200, "light"), (200, "dark")}
    assert 12 < counts[200, "dark"] < 88  # 50, within six standard deviations


@pytest.mark.smoke
def test_routes_match_headers_in_the_order_of_their_priority(moved):
    moved.wait((200, "plain"), "tiers")
    moved.wait((200, "gold"), "tiers", points="100")
    gold = ({"points": "149"}, {"mail": "ann@shop.example"}, {"plan": "pro"}, {"method": "POST"})
    plain = ({"points": "150"}, {"points": "99"}, {"mail": "ann@shop-example"}, {"plan": "free-trial"}, {})
    assert [moved.call("tiers", **one)[1] for one in (*gold, *plain)] == ["gold"] * len(gold) + ["plain"] * len(plain)


def test_retries_follow_the_policy_or_else_the_invisible_default(moved):
    moved.wait((200, ""), "flaky")
    attempts = {"/retried/500": 5, "/retried/509": 1, "/retried/409": 1, "/503": 3, "/500": 1}
    assert [moved.call("flaky", path)[0] for path in attempts] == [int(path[-3:]) for path in attempts]
    assert {path: moved.servers["flaky"].counts[path] for path in attempts} == attempts


def test_a_route_times_out(moved):
    moved.wait((200, ""), "flaky")
    assert moved.call("flaky", "/hang")[0] == 504


def test_outlier_detection_ejects_an_instance_after_its_errors(moved):
    moved.wait((200, "healthy"), "pool")
    counts = moved.servers["broken"].counts
    wait_until(lambda: moved.call("pool") and counts["/"] >= 2, timeout_s=WAIT_S)
    assert {moved.call("pool") for _ in range(10)} == {(200, "healthy")}
    assert counts["/"] == 2


def test_a_node_calls_only_its_backends(moved):
    moved.wait((200, "books"), "ledger")
    moved.wait((403, ""), "vault")


def test_a_gateway_rewrites_the_prefix_and_the_host_and_then_follows_the_router(moved):
    def seen(path, host="front.example"):
        response = moved.mesh.request(8088, path, host=host)
        if response.status != 200:
            return response.status
        return response.backend, response.received["path"], response.received["headers"]["host"]

    for path in ("/", "/orders/gold"):
        moved.mesh.wait(8088, path)
    assert seen("/orders/gold/7?a=b") == ("gold", "/gold/7?a=b", "orders.shop.local")
    assert seen("/orders/id/7") == ("plain", "/id/7", "orders.shop.local")
    assert seen("/orders/other") == 404
    assert seen("/old/a", "front.example:8088") == ("plain", "/new/a", "tiers.shop.local")
    assert seen("/old/a", "front.test") == ("plain", "/old/a", "front.test")
