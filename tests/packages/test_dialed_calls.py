"""Calls to discovered addresses over HTTP/1.1, gRPC and from Prometheus, while one instance of two is broken."""

import json
from collections import Counter
from urllib.parse import quote

import pytest

from tests.packages import machines
from tests.packages.machines import ROOT, SMOKE_ROOT, mounted
from tests.packages.workload_hosts import workload_hosts, write

pytestmark = pytest.mark.turn(2, of=3)

PYTHON = f"env PYTHONPATH={machines.DEPENDENCIES} {machines.PYTHON}/bin/python3"
PROMETHEUS = mounted(ROOT / ".tools/prometheus/bin/prometheus")
PORTS = {"api": (8001, 8002), "rpc": (9001, 9002)}  # the first instance of each is broken
CALLS = 200  # to each instance

# Arguments: the service and the port. Each response names the port, and is an error while /srv/broken-PORT exists.
SERVER = """
import concurrent.futures, http.server, json, os, sys, urllib.request
name, port = sys.argv[1], int(sys.argv[2])
is_broken = lambda: os.path.exists(f"/srv/broken-{port}")
class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version, wbufsize = "HTTP/1.1", -1
    def do_GET(self):
        body = f"port {port}\\n".encode()
        self.send_response(503 if is_broken() else 200), self.send_header("Content-Length", len(body))
        self.send_header("Content-Type", "text/plain; version=0.0.4"), self.end_headers(), self.wfile.write(body)
    def log_message(self, *_): pass
def get(_request, context):
    return context.abort(grpc.StatusCode.INTERNAL, str(port)) if is_broken() else str(port).encode()
if name == "api":
    serve = http.server.ThreadingHTTPServer(("", port), Handler).serve_forever
else:
    import grpc
    methods = grpc.method_handlers_generic_handler("shop.Catalog", {"Get": grpc.unary_unary_rpc_method_handler(get)})
    server = grpc.server(concurrent.futures.ThreadPoolExecutor(8), [methods])
    server.add_insecure_port(f"0.0.0.0:{port}"), server.start()
    serve = server.wait_for_termination
tags = ["primary"] * os.path.exists(f"/srv/primary-{port}")
body = json.dumps({"ID": f"{name}-{port}", "Name": name, "Port": port, "Tags": tags}).encode()
headers = {"X-Consul-Token": open(f"/srv/{name}").read(36)}
url = "http://127.0.0.1:8500/v1/agent/service/register"
urllib.request.urlopen(urllib.request.Request(url, body, headers, method="PUT"))
serve()
"""
# Arguments: the service, the number of calls and the addresses. Eight threads take turns among the addresses.
CLIENT = """
import concurrent.futures, http.client, json, sys
def over_http(address):
    connection = http.client.HTTPConnection(address)
    connection.request("GET", "/items")
    response = connection.getresponse()
    return response.read().decode().split()[-1], response.status == 200
def over_grpc(address):
    try:
        return channels[address].unary_unary("/shop.Catalog/Get")(b"x", timeout=30).decode(), True
    except grpc.RpcError as error:
        return error.details(), False
if sys.argv[1] == "rpc":
    import grpc
    channels = {address: grpc.insecure_channel(address) for address in sys.argv[3:]}
dialed = sys.argv[3:] * int(sys.argv[2])
results = concurrent.futures.ThreadPoolExecutor(8).map(over_http if sys.argv[1] == "api" else over_grpc, dialed)
print(json.dumps([(address[-4:], *result) for address, result in zip(dialed, results)]))
"""


def rules(service, *, ejects=True):
    route = {"route": [{"destination": {"host": service}}], "retries": {"attempts": 3, "retryOn": "5xx,internal"}}
    policy = {"outlierDetection": {"consecutive5xxErrors": 5, "maxEjectionPercent": 50}} if ejects else {}
    specs = {
        "VirtualService": {"hosts": [service], "http": [route]},
        "DestinationRule": {"host": service, "trafficPolicy": policy},
    }
    head = {"apiVersion": "networking.istio.io/v1", "metadata": {"name": service}}
    return "\n---\n".join(json.dumps({**head, "kind": kind, "spec": spec}) for kind, spec in specs.items())


def apply(host, manifests):
    write(host, "/srv/rules.yaml", manifests)
    host.require("mesh apply -f /srv/rules.yaml")


def calls(host, service, count=CALLS):
    """Return the number of calls by the dialed port, the responding port, and their success."""
    addresses = " ".join(f"{host.address}:{port}" for port in PORTS[service])
    output = host.require(f"mesh service run web {PYTHON} /srv/client.py {service} {count} {addresses} 2>/dev/null")
    return Counter(tuple(call) for call in json.loads(output))


def pinned(service, count=CALLS):
    broken, working = map(str, PORTS[service])
    return {(broken, broken, False): count, (working, working, True): count}


def await_both(host, service):
    """Wait until a call to each address reaches an application through the mesh."""
    addresses = " ".join(f"{host.address}:{port}" for port in PORTS[service])
    for port in PORTS[service]:
        host.eventually(f"mesh service run web {PYTHON} /srv/client.py {service} 1 {addresses}", f'["{port}", "{port}"')


@pytest.fixture(scope="module")
def started():
    with workload_hosts("server1", root=SMOKE_ROOT) as (host,):
        write(host, "/srv/server.py", SERVER)
        write(host, "/srv/client.py", CLIENT)
        for service, (broken, working) in PORTS.items():
            write(
                host,
                f"/etc/systemd/system/{service}@.service",
                f"[Service]\nExecStart={PYTHON} /srv/server.py {service} %i",
            )
            host.require(f"systemctl daemon-reload && mesh service token {service} >/srv/{service}")
            host.require(f"mesh service add {service} -unit {service}@ -port %i -callers web,prometheus -yes")
            host.require(f"touch /srv/broken-{broken} && systemctl start {service}@{broken} {service}@{working}")
        for service in PORTS:
            await_both(host, service)
        yield host


@pytest.fixture
def host(started):
    yield started
    started.run("mesh delete -f /srv/rules.yaml && rm /srv/rules.yaml")


@pytest.mark.parametrize("service", PORTS)
def test_without_a_rule_every_response_is_from_the_dialed_instance(host, service):
    assert calls(host, service) == pinned(service)


@pytest.mark.parametrize("ejects", [False, True], ids=["retries", "retries and outlier detection"])
@pytest.mark.parametrize("service", PORTS)
def test_with_retries_at_most_one_call_in_a_hundred_fails(host, service, ejects):
    apply(host, rules(service, ejects=ejects))
    results = calls(host, service)
    assert sum(count for (_, _, is_ok), count in results.items() if not is_ok) <= results.total() // 100


def test_a_prometheus_in_the_mesh_scrapes_each_instance_itself(host):
    apply(host, rules("api"))
    token = host.require("cat /etc/mesh.d/operator/token")
    discovery = {"server": "127.0.0.1:8500", "token": token, "services": ["api"]}
    job = {"job_name": "api", "metrics_path": "/stats", "scrape_interval": "1s", "consul_sd_configs": [discovery]}
    write(host, "/srv/prometheus.yml", json.dumps({"scrape_configs": [job]}))
    flags = "--config.file=/srv/prometheus.yml --storage.tsdb.path=/tmp/samples --web.listen-address=127.0.0.1:9090"
    write(host, "/etc/systemd/system/prometheus.service", f"[Service]\nExecStart={PROMETHEUS} {flags}")
    host.require("systemctl daemon-reload && mesh service add prometheus -unit prometheus -yes")
    host.require("systemctl start prometheus")

    def query(expression):
        return f"busybox wget -qO- 'http://127.0.0.1:9090/api/v1/query?query={quote(expression)}'"

    def samples(metric):
        series = json.loads(host.require(query(f"{metric}[10m]")))["data"]["result"]
        return {found["metric"]["instance"][-4:]: {value for _, value in found["values"]} for found in series}

    host.eventually(query("count(count_over_time(up[10m]) >= 15) == 2"), '"value"')
    assert samples("up") == {"8001": {"0"}, "8002": {"1"}}
    assert samples("port") == {"8002": {"8002"}}
    host.require("rm /srv/broken-8001")
    try:
        host.eventually(query("count(port) == 2"), '"value"')
        assert samples("port") == {"8001": {"8001"}, "8002": {"8002"}}
    finally:
        host.require("touch /srv/broken-8001 && systemctl stop prometheus")


@pytest.mark.parametrize("service", PORTS)
def test_no_call_to_a_primary_reaches_a_replica(host, service):
    primary = PORTS[service][0]

    def restart(change):
        host.require(f"{change} /srv/primary-{primary} && systemctl restart {service}@{primary}")

    restart("touch")
    try:
        host.eventually("mesh catalog services -tags", "primary")
        await_both(host, service)
        apply(host, rules(service))
        assert calls(host, service, 50) == pinned(service, 50)
    finally:
        host.run("mesh delete -f /srv/rules.yaml")
        restart("rm")
        host.eventually("! mesh catalog services -tags | grep primary")
        await_both(host, service)
