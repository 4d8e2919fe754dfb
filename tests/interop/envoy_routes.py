"""A real Envoy that routes by rendered route tables, and names the rule that it chose."""

import contextlib
from http.client import HTTPConnection

from msgspec.structs import replace

from mesh.filters.headers import HeaderEdits
from mesh.proxy.sidecar_config import OutboundListener, TargetConfig
from tests.support.agents.workers import Authority
from tests.support.envoy.envoy_peer import LIMIT_S
from tests.support.envoy.envoy_static import serving
from tests.support.host.loopback import free_ports

WHICH = "x-route"  # the response header that names the rule


def _naming(table):
    def named(rule):
        return replace(rule, response_headers=HeaderEdits(set=((WHICH, rule.name),)))

    return replace(table, hosts=tuple(replace(host, rules=tuple(map(named, host.rules))) for host in table.hosts))


class EnvoyRoutes:
    """A running Envoy with one listener per table."""

    def __init__(self, ports):
        self._ports = ports
        self._connections = {}

    def close(self):
        for connection in self._connections.values():
            connection.close()

    def route(self, number, head):
        """The name of the rule that answers, or None."""
        connection = self._connections.get(number)
        if connection is None:
            connection = self._connections[number] = HTTPConnection("127.0.0.1", self._ports[number], timeout=LIMIT_S)
        connection.putrequest(head.method.decode(), head.target.decode(), skip_host=True, skip_accept_encoding=True)
        connection.putheader("Host", head.authority.decode())
        for name, value in head.headers:
            connection.putheader(name.decode(), value.decode())
        connection.endheaders()
        response = connection.getresponse()
        response.read()
        name = response.getheader(WHICH)
        assert response.status == (404 if name is None else 200), (response.status, head)
        return name


@contextlib.contextmanager
def envoy_routes(directory, tables):
    """An EnvoyRoutes for these tables; the process ends with the block."""
    ports = free_ports(len(tables))
    outbound = [
        OutboundListener("127.0.0.1", port, TargetConfig("app", (), plain=True), "http", routes=_naming(table))
        for port, table in zip(ports, tables, strict=True)
    ]
    with (
        serving(directory, Authority().sidecar("web", outbound=outbound)),
        contextlib.closing(EnvoyRoutes(ports)) as found,
    ):
        yield found
