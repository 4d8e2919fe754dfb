"""Real Traefik and Prometheus read the catalog while services join the mesh, and then reach a closed port."""

import json
from functools import partial
from urllib.parse import quote

import pytest

from tests.manual.pages import READERS_SETUP, all_examples
from tests.packages.machines import ROOT, mounted
from tests.packages.workload_hosts import workload_hosts, write, write_unit

pytestmark = pytest.mark.turn(3, of=3)

TRAEFIK = mounted(ROOT / ".tools/traefik/bin/traefik")
PROMETHEUS = mounted(ROOT / ".tools/prometheus/bin/prometheus")
PORTS = {"cart": 7001, "ledger": 7002}
CURL = "curl -fsS -m 40"
DISCOVERY_SCRAPES = 15  # a second apart; Prometheus applies new targets every 5 s, and Traefik sooner
# Arguments: the name and the port. It registers again on SIGHUP, and responds with a metric that names its caller.
APPLICATION = """
import http.server, json, signal, sys, urllib.request
name, port = sys.argv[1], int(sys.argv[2])
class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version, log_message = "HTTP/1.1", lambda *_: None
    def do_GET(self):
        caller = self.headers.get("X-Forwarded-Client-Cert", "plaintext").rpartition("/")[2]
        body = f'called{{caller="{caller}"}} 1\\n'.encode()
        self.send_response(200), self.send_header("Content-Type", "text/plain; version=0.0.4")
        self.send_header("Content-Length", len(body)), self.end_headers()
        self.wfile.write(body)
def register(*_):
    tags = ["metrics", "traefik.enable=true", f"traefik.http.routers.{name}.rule=Host(`{name}.test`)"]
    tags += [f"traefik.http.services.{name}.loadbalancer.passhostheader=false"] * (name == "ledger")
    check = {"HTTP": f"http://127.0.0.1:{port}", "Interval": "2s", "Timeout": "40s"}
    body = json.dumps({"Name": name, "Port": port, "Tags": tags, "Meta": {"metrics": "true"}, "Check": check})
    url, headers = "http://127.0.0.1:8500/v1/agent/service/register", {"X-Consul-Token": open(f"/srv/{name}").read(36)}
    urllib.request.urlopen(urllib.request.Request(url, body.encode(), headers, method="PUT"))
server = http.server.ThreadingHTTPServer(("", port), Handler)
signal.signal(signal.SIGHUP, register)
register()
server.serve_forever()
"""
# Prints the status of each request through Traefik.
VISITOR = """
import http.client, itertools, time
for name in itertools.cycle(("cart", "ledger")):
    connection = http.client.HTTPConnection("127.0.0.1", 8000)
    try:
        connection.request("GET", "/", headers={"Host": f"{name}.test"})
        print(name, connection.getresponse().status, flush=True)
    except OSError as error:
        print(name, error, flush=True)
    connection.close(), time.sleep(0.05)
"""


def scrape_jobs(token):
    discovery = {"server": "127.0.0.1:8500", "token": token, "refresh_interval": "1s"}
    by_meta = {"source_labels": ["__meta_consul_service_metadata_metrics"], "regex": "true", "action": "keep"}
    others = {"source_labels": ["__meta_consul_service"], "regex": "consul|traefik|prometheus", "action": "drop"}
    return [
        {"job_name": "tag", "consul_sd_configs": [discovery | {"tags": ["metrics"]}]},
        {"job_name": "meta", "consul_sd_configs": [discovery], "relabel_configs": [by_meta]},
        {"job_name": "all", "consul_sd_configs": [discovery], "relabel_configs": [others]},
    ]


def start_readers(host):
    token = host.require("cat /etc/mesh.d/operator/token")
    settings = {"global": {"scrape_interval": "1s"}, "scrape_configs": scrape_jobs(token)}
    write(host, "/srv/prometheus.yml", json.dumps(settings))
    flags = "--config.file=/srv/prometheus.yml --storage.tsdb.path=/tmp/samples --web.listen-address=127.0.0.1:9090"
    write_unit(host, "prometheus", f"ExecStart={PROMETHEUS} {flags}")
    flags = "--global.checkNewVersion=false --global.sendAnonymousUsage=false --api.insecure"
    flags += " --entryPoints.web.address=127.0.0.1:8000 --entryPoints.traefik.address=127.0.0.1:8080"
    flags += f" --providers.consulCatalog.refreshInterval=1s --providers.consulCatalog.endpoint.token={token}"
    write_unit(host, "traefik", f"ExecStart={TRAEFIK} {flags}")
    host.require("systemctl start prometheus traefik")


@pytest.fixture
def host():
    with workload_hosts("host") as (host,):
        write(host, "/srv/application.py", APPLICATION)
        write(host, "/srv/visitor.py", VISITOR)
        for name, port in PORTS.items():
            host.require(f"mesh service token {name} -callers web >/srv/{name}")
            write_unit(host, name, f"User=www-data\nExecStart=python3 /srv/application.py {name} {port}")
            host.require(f"systemctl start {name}")
        start_readers(host)
        for name in PORTS:
            host.eventually(visit(name), "plaintext")
        host.eventually(query("count(up) == 6"), '"value"')
        yield host


def visit(name):
    return f"{CURL} -H 'Host: {name}.test' 127.0.0.1:8000"


def query(expression):
    return f"{CURL} '127.0.0.1:9090/api/v1/query?query={quote(expression)}'"


def scrapes(host):
    """Return the distinct results of the scrapes of each job and target."""
    series = json.loads(host.require(query("up[1h]")))["data"]["result"]
    return {(row["metric"]["job"], row["metric"]["instance"]): {value for _, value in row["values"]} for row in series}


def backends(host):
    services = json.loads(host.require(f"{CURL} 127.0.0.1:8080/api/http/services"))
    return {service["name"]: service.get("serverStatus") for service in services}


def wait_for_discovery(host):
    count = f'sum(count_over_time(up{{job="tag", instance="{host.address}:{PORTS["cart"]}"}}[1h]))'
    (row,) = json.loads(host.require(query(count)))["data"]["result"]
    host.eventually(query(f"{count} > {int(row['value'][1]) + DISCOVERY_SCRAPES}"), '"value"')


def test_no_request_or_scrape_fails_while_services_join_and_the_guide_reaches_a_closed_port(host):
    former_backends = backends(host)
    host.require("systemd-run --unit=visitor -p StandardOutput=file:/srv/visits python3 /srv/visitor.py")
    write(
        host,
        "/etc/mesh.d/sidecars.hcl",
        'connect {\nauto_sidecars = ["Cart"]\nauto_sidecars_with_open_ports = ["Cart"]\n}',
    )
    host.require("chmod a+r /etc/mesh.d/sidecars.hcl && mesh reload && systemctl kill --signal=HUP cart")
    host.require("mesh service add ledger -unit ledger -port 7002 -open-port -yes")
    for name in PORTS:
        host.eventually(f"mesh service run web {CURL} {name}", 'caller="web"')
    assert "web" not in host.require("mesh service run web mesh catalog services").split()  # a command has no port
    wait_for_discovery(host)
    host.require("systemctl stop visitor")
    assert set(host.require("cat /srv/visits").splitlines()) == {"cart 200", "ledger 200"}
    assert backends(host) == former_backends
    targets = [(job, f"{host.address}:{port}") for job in ("tag", "meta", "all") for port in PORTS.values()]
    assert scrapes(host) == {target: {"1"} for target in targets}

    (example,) = (example for example in all_examples() if example.setup == READERS_SETUP)
    for step in example.steps:
        step.check(partial(host.run, step.text), 0)
    assert host.run(f"{CURL} {host.address}:{PORTS['ledger']}")[0] == 7
    host.eventually(visit("ledger"), 'caller="traefik"')
    host.eventually(query(f'count(called{{caller="prometheus", instance=~".*:{PORTS["ledger"]}"}}) == 3'), '"value"')
    assert "plaintext" in host.require(visit("cart"))
