"""The DNS interface as others use it: `dig` (Debian bind9-dnsutils) and HAProxy's resolvers (Debian haproxy)."""

import http.client
import json
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from tests.support.agents.processes import AgentProcess, wait_until
from tests.support.host.loopback import free_ports
from tests.support.host.needs import needs

pytestmark = needs("dig", "haproxy")

SOA = "consul. 0 IN SOA ns.consul. hostmaster.consul."


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[AgentProcess]:
    """With a catalog that has something for every form of name."""
    settings = {"dns_config": {"service_ttl": {"web": "3s"}, "enable_truncate": True}, "alt_domain": "mesh"}
    one = AgentProcess("one", tmp_path_factory.mktemp("dns"), "-dev", "-dns-port=8600", settings=settings)
    one.start()
    try:
        one.wait_ready()
        for number in range(1, 5):
            service = {"Service": "web", "Port": 80, "Tags": [f"v{number}"]}
            node = {"Node": f"n{number}", "Address": f"10.0.0.{number}", "NodeMeta": {"rack": str(number)}}
            one.put("/v1/catalog/register", node | {"Service": service})
        proxy = {"Kind": "connect-proxy", "Proxy": {"DestinationServiceName": "web"}}
        proxy |= {"Service": "web-proxy", "Port": 20000, "Address": "fd00::1"}
        one.put("/v1/catalog/register", {"Node": "n1", "SkipNodeUpdate": True, "Service": proxy})
        query = {"Name": "best", "Service": {"Service": "web", "Tags": ["v2"]}, "DNS": {"TTL": "7s"}}
        assert one.request("POST", "/v1/query", json.dumps(query).encode())[0] == 200
        yield one
    finally:
        one.kill()


def dig(agent: AgentProcess, *arguments: str) -> str:
    """What dig prints, with single spaces."""
    command = ["dig", f"@{agent.address}", "-p", "8600", "+tries=2", "+time=5", "+nocmd", "+nostats", *arguments]
    text = subprocess.run(command, capture_output=True, text=True, check=True, timeout=60).stdout
    return "\n".join(" ".join(line.split()) for line in text.splitlines())


@pytest.mark.parametrize(
    ("name", "kind", "wanted"),
    [
        ("v1.web.service.consul", "A", ["v1.web.service.consul. 3 IN A 10.0.0.1"]),
        ("V1.Web.Service.DC1.Consul", "A", ["V1.Web.Service.DC1.Consul. 3 IN A 10.0.0.1"]),
        ("_web._v2.service.consul", "SRV", ["_web._v2.service.consul. 3 IN SRV 1 1 80 n2.node.dc1.consul.",
                                            "n2.node.dc1.consul. 3 IN A 10.0.0.2",
                                            'n2.node.dc1.consul. 3 IN TXT "rack=2"']),
        ("web.connect.consul", "AAAA", ["web.connect.consul. 3 IN AAAA fd00::1"]),
        ("web.virtual.mesh", "A", ["web.virtual.mesh. 0 IN A 240.0.0.1"]),
        ("best.query.consul", "A", ["best.query.consul. 7 IN A 10.0.0.2"]),
        ("n3.node.consul", "A", ["n3.node.consul. 0 IN A 10.0.0.3", 'n3.node.consul. 0 IN TXT "rack=3"']),
        ("0a000003.addr.consul", "A", ["0a000003.addr.consul. 0 IN A 10.0.0.3"]),
        ("4.0.0.10.in-addr.arpa", "PTR", ["4.0.0.10.in-addr.arpa. 0 IN PTR n4.node.dc1.consul."]),
        ("consul", "NS", ["consul. 0 IN NS one.node.dc1.consul."]),
        ("consul", "SOA", [SOA]),
        ("web.service.consul", "AAAA", ["status: NOERROR", SOA]),
        ("nothing.service.consul", "A", ["status: NXDOMAIN", SOA]),
        ("www.example.com", "A", ["status: REFUSED"]),
    ],
)  # fmt: skip
def test_dig_reads_every_form(agent, name, kind, wanted):
    found = dig(agent, name, kind)
    assert [line for line in wanted if line not in found] == [], found


def test_dig_retries_over_tcp_when_an_answer_is_truncated(agent):
    found = dig(agent, "+noedns", "web.service.consul")
    assert "Truncated, retrying in TCP mode." in found
    assert found.count("IN A 10.0.0.") == 4


@contextmanager
def http_server(name: str) -> Iterator[int]:
    """An HTTP server that says its name, and its port."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.send_header("Content-Length", str(len(name)))
            self.end_headers()
            self.wfile.write(name.encode())

        def log_message(self, *_: object) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        yield server.server_port
        server.shutdown()


HAPROXY = """
global
  maxconn 100
defaults
  mode http
  timeout connect 2s
  timeout client 5s
  timeout server 5s
resolvers mesh
  nameserver agent {agent}:8600
  accepted_payload_size 8192
  timeout resolve 200ms
  timeout retry 200ms
  hold valid 200ms
  hold nx 200ms
  hold obsolete 0s
frontend all
  bind 127.0.0.1:{port}
  default_backend shop
backend shop
  balance roundrobin
  default-server resolvers mesh resolve-opts allow-dup-ip resolve-prefer ipv4 init-addr none
  server-template shop 3 _shop._tcp.service.consul
"""


def test_haproxy_follows_the_instances_of_a_service(agent, tmp_path: Path):
    (port,) = free_ports(1)

    def names() -> set[str]:
        """Who answers six requests through HAProxy."""
        found = set()
        for _ in range(6):
            connection = http.client.HTTPConnection("127.0.0.1", port, timeout=5)
            try:
                connection.request("GET", "/")
                response = connection.getresponse()
                found.add(response.read().decode() if response.status == 200 else str(response.status))
            except OSError:
                found.add("refused")
            finally:
                connection.close()
        return found

    def register(name: str, port: int) -> None:
        service = {"Service": "shop", "ID": name, "Port": port, "Address": "127.0.0.1"}
        agent.put("/v1/catalog/register", {"Node": "shops", "Address": "10.0.0.9", "Service": service})

    config = tmp_path / "haproxy.cfg"
    config.write_text(HAPROXY.format(agent=agent.address, port=port))
    with (
        http_server("first") as first,
        http_server("second") as second,
        (tmp_path / "log").open("w+") as log,
        subprocess.Popen(["haproxy", "-db", "-f", str(config)], stdout=log, stderr=log) as haproxy,
    ):
        try:
            register("first", first)
            wait_until(lambda: names() == {"first"}, why=(tmp_path / "log").read_text)
            register("second", second)
            wait_until(lambda: names() == {"first", "second"}, why=(tmp_path / "log").read_text)
            agent.put("/v1/catalog/deregister", {"Node": "shops", "ServiceID": "first"})
            wait_until(lambda: names() == {"second"}, why=(tmp_path / "log").read_text)
        finally:
            haproxy.terminate()
