"""A neighbour's calls wait through a restart, until a HEALTHCHECK with a long interval would pass."""

import json
import os
from pathlib import Path

import pytest

from tests.packages.machines import COMPOSE_ROOT, machines
from tests.packages.twin.deployment import IMAGE
from tests.packages.workload_hosts import INSTALL, write
from tests.support.host.needs import needs_packages

pytestmark = needs_packages

# It responds with 404 for its first seconds. As the first process of a container, it ignores SIGTERM.
SERVER = "cd /tmp; rm -f ready; (sleep 3; touch ready) & exec python3 -m http.server 80"
CALLER = """
import socket, threading, time, urllib.request
address = socket.gethostbyname("app")
def call():
    try:
        result = urllib.request.urlopen(f"http://{address}/ready", timeout=60).status
    except OSError as error:
        result = error
    print(f"{result}\\n", end="", flush=True)
while not time.sleep(0.1):
    threading.Thread(target=call).start()
"""


@pytest.fixture(scope="module")
def host():
    with machines(("host1",), Path(os.environ["MESH_PACKAGES"]), COMPOSE_ROOT) as hosts:
        (only,) = hosts.values()
        only.require(f"echo nameserver 127.0.0.1 >/etc/resolv.conf && {INSTALL} && {IMAGE}")
        only.require(f"mesh init -address {only.address}")
        yield only


def deploy(host, **app):
    common = {"image": "programs", "volumes": ["/usr:/usr:ro"], "stop_signal": "SIGINT", "stop_grace_period": "5s"}
    check = {"test": "test -e /tmp/ready", "interval": "1h"}
    services = {
        "app": common | {"command": ["sh", "-c", SERVER], "expose": [80], "healthcheck": check} | app,
        "web": common | {"command": ["python3", "-c", CALLER], "depends_on": ["app"]},
    }
    write(host, "compose.yaml", json.dumps({"name": "shop", "services": services}))


@pytest.mark.timing
def test_a_neighbour_that_caches_the_address_loses_no_call(host):
    def results():
        host.eventually("docker exec shop-app-1 test -e /tmp/ready")
        host.eventually("docker logs --since 1s shop-web-1 | grep -x 200")
        return host.require("docker logs shop-web-1").splitlines()

    deploy(host)
    host.require("mesh compose add && docker compose up -d")
    before = len(results())
    deploy(host, stop_signal="SIGTERM")
    for command in ("restart --no-deps app", "up -d app", "restart --no-deps app"):
        host.require(f"docker compose {command}")
        assert set(results()[before:]) == {"200"}, command + host.require("journalctl -n 50 -u 'mesh*'")
    log = host.require("journalctl -u mesh")
    assert (log.count("its successor is ready"), log.count("ignores its stop signal")) == (3, 1), log
