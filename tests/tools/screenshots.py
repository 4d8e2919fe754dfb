"""Takes the manual's pictures of the web UI: `make screenshots`."""

import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from tests.support.agents.processes import AgentProcess, wait_until
from tests.support.host.browsers import chromium
from tests.support.peers.socket_peers import Application, Load

IMAGES = Path(__file__).parents[2] / "docs/images"
# Requests per second, by caller and upstream.
CALLS = {
    "web": {"catalog": 24, "cart": 12, "checkout": 4},
    "checkout": {"cart": 4, "payments": 4, "shipping": 3},
    "catalog": {"inventory": 18},
    "shipping": {"inventory": 3},
}
SERVICES = list(dict.fromkeys([*CALLS, *(upstream for upstreams in CALLS.values() for upstream in upstreams)]))
TRAFFIC_S = 70  # rates are averages over the last minute
SCREENS = {"service-graph": "", "service": "services/checkout", "routing": "services/catalog/routing"}
MEASURING_MS = {"routing": 22_000}  # the tab measures the traffic of each version while it is open
VERSIONS = {"catalog": ("v1", "v2")}
RESOURCES = """
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: catalog}
spec:
  hosts: [catalog]
  http:
  - match: [{headers: {x-tester: {exact: "yes"}}}]
    route: [{destination: {host: catalog, subset: v2}}]
  - route: [{destination: {host: catalog}}]
    timeout: 3s
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: catalog}
spec:
  host: catalog
  trafficPolicy: {connectionPool: {tcp: {connectTimeout: 1s}}}
  subsets: [{name: v1, labels: {version: v1}}, {name: v2, labels: {version: v2}}]
---
apiVersion: mesh/v1
kind: Canary
metadata: {name: catalog}
spec: {host: catalog, from: v1, to: v2, percent: 25}
"""


def start_shop(agent: AgentProcess, stack: ExitStack) -> None:
    """Register the services of a small shop, and send requests between them until the stack is closed."""
    agent.put("/v1/config", {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}})
    rates = {}
    for number, name in enumerate(SERVICES):
        upstreams = {upstream: 9100 + 10 * number + SERVICES.index(upstream) for upstream in CALLS.get(name, ())}
        rates |= {port: CALLS[name][upstream] for upstream, port in upstreams.items()}
        stack.callback(Application(agent.address, 8000 + number, name=name).stop)
        for place, version in enumerate(VERSIONS.get(name, ("",))):
            declared = {} if place else upstreams  # only one instance on a host can listen at an upstream's port
            sidecar_port = 21000 + 10 * number + place
            agent.register(name, 8000 + number, sidecar_port=sidecar_port, upstreams=declared, version=version)
    assert agent.request("PUT", "/v1/resources", RESOURCES.encode())[0] == 200
    wait_until(lambda: agent.get("/v1/health/state/critical").strip() == b"[]")
    for port, rate in rates.items():
        stack.enter_context(Load(agent.address, port, requests_per_s=rate, connections=1))


def main() -> None:
    IMAGES.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        agent = AgentProcess("host1", Path(folder), "-dev")
        stack.callback(agent.kill_workers)
        stack.callback(agent.kill)
        agent.start()
        agent.wait_ready()
        start_shop(agent, stack)
        time.sleep(TRAFFIC_S)
        with chromium() as browser, browser.visit(agent.url) as visit:
            for name, path in SCREENS.items():
                visit.look(1280, "light")
                visit.open(path)
                visit.page.wait_for_timeout(MEASURING_MS.get(name, 2000))
                height = visit.page.evaluate("document.documentElement.scrollHeight")
                visit.page.set_viewport_size({"width": 1280, "height": height})
                visit.page.screenshot(path=IMAGES / f"{name}.png")


if __name__ == "__main__":
    main()
