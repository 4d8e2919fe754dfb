"""Calls on the routes of both stacks. Each call opens new connections, and the callee must respond with its name."""

import http.client
import ssl
import threading
import time
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

from tests.packages.machines import Machine
from tests.packages.twin.comparison import Call
from tests.packages.twin.stack import ALL_APPS, BROWSER, MESH, SITE, Route

INTERVAL_S = 0.3
TIMEOUT_S = 2.5  # longer than the application's
_TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
_TLS.check_hostname, _TLS.verify_mode = False, ssl.CERT_NONE


def _target(hosts: Mapping[str, Machine], side: str, route: Route) -> str:
    caller, callee = (ALL_APPS[name] for name in route)
    is_local = caller.host == callee.host
    if caller.container and callee.container and (is_local or side == MESH):
        return f"{route[1]}/{callee.port}"
    if side == MESH:
        return f"{MESH}-{route[1]}/{callee.port}"
    return f"{'host.docker.internal' if is_local else hosts[callee.host].address}/{callee.host_port(side)}"


def call(hosts: Mapping[str, Machine], side: str, route: Route) -> str:
    """Make one call, and return its error or an empty string."""
    caller, callee = route
    entry = ALL_APPS[callee if caller == BROWSER else caller]
    path = "/" if caller == BROWSER else f"/{ALL_APPS[callee].protocol}/{_target(hosts, side, route)}"
    has_gateway = entry.container and side == MESH
    port = 443 if has_gateway else entry.host_port(side) if entry.container else entry.probe_port(side)
    try:
        with closing(http.client.HTTPConnection("127.0.0.1", port, TIMEOUT_S)) as connection:
            with hosts[entry.host].network.entered():
                connection.connect()
            if has_gateway:
                connection.sock = _TLS.wrap_socket(connection.sock, server_hostname=SITE)
            connection.request("GET", path, headers={"Host": SITE})
            response = connection.getresponse()
            text = response.read().decode()
    except (OSError, http.client.HTTPException) as error:
        return repr(error)
    return "" if text == f"{side}-{callee}" else f"{response.status} {text.strip()}"


@contextmanager
def traffic(
    hosts: Mapping[str, Machine], probes: Iterable[tuple[str, Route]]
) -> Iterator[dict[tuple[str, Route], list[Call]]]:
    """Repeat a call for each side and route, and yield the growing lists of results."""
    calls = {probe: [] for probe in probes}
    stopped = threading.Event()

    def repeat(probe):
        while not stopped.is_set():
            started_s, error = time.monotonic(), call(hosts, *probe)
            calls[probe].append(Call(started_s=started_s, ended_s=time.monotonic(), error=error))
            stopped.wait(INTERVAL_S)

    with ThreadPoolExecutor(len(calls)) as pool:
        results = pool.map(repeat, calls)
        try:
            yield calls
        finally:
            stopped.set()
        list(results)  # raises a thread's exception
