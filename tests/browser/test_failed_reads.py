"""Each screen, while each of its API requests fails in turn, shows the failure and claims no health."""

import json
import re
import time
from contextlib import contextmanager
from urllib.parse import urlsplit

from tests.support.host.browsers import WAIT_MS, Visit, needs_browser

pytestmark = needs_browser

ERROR = "the test's error"
# The addresses for each path of screens.js that has parameters. A new one fails the test until it is listed.
ADDRESSES = {
    "nodes/:name/:tab?": ["nodes/n1"],
    "kubernetes/:namespace": ["kubernetes/shop"],
    "intentions/:service": ["intentions/api"],
    "config/:kind/:name?": ["config/service-defaults/api"],
    "kv/:key": ["kv/read-by-the-test"],
    "acls/tokens/:id": ["acls/tokens/00000000-0000-0000-0000-000000000002"],
    "services/:name/:tab?": ["services/api", "services/api/instances", "services/api/routing", "services/user:ann"],
    "explain": ["explain", "explain?source=web&destination=api"],
    "checks": ["checks", "checks?state=any"],
}
CLAIM = re.compile(r"(?im)\b(are|is) healthy\b|● |\ball checks pass\b|^live$")
# Opens a screen as a link does. Unless `keeps` is true, the results of earlier visits are forgotten.
_GO = """({ forget }, [path, keeps]) => {
    if (!keeps) forget();
    history.pushState(null, "", `/ui/dc1/${path}`);
    window.dispatchEvent(new PopStateEvent("popstate"));
}"""


class Network:
    """The screens' requests, of which those for one path fail."""

    def __init__(self, visit: Visit) -> None:
        self._visit = visit
        self.paths: set[str] = set()
        self._pending: set[object] = set()
        visit.page.on("request", self._begin)
        visit.page.on("response", self._respond)
        for event in ("requestfinished", "requestfailed"):
            visit.page.on(event, lambda request: self._pending.discard(request))

    def _begin(self, request) -> None:
        url = urlsplit(request.url)
        if "index=" not in url.query:  # a blocking query repeats a request that has had its response
            self._pending.add(request)
            if url.path.startswith("/v1/"):
                self.paths.add(url.path)

    def _respond(self, response) -> None:
        if response.ok and urlsplit(response.url).path.endswith("/tap"):  # this stream has no end
            self._pending.discard(response.request)

    def open(self, path: str, *, keeps: bool = False) -> None:
        """Open a screen, and wait for the requests that follow from its first responses too."""
        self._visit.run("core/reads.js", _GO, [path, keeps])
        calm, deadline = 0, time.monotonic() + WAIT_MS / 1000
        while calm < 2:
            assert time.monotonic() < deadline, self._pending
            self._visit.page.evaluate("new Promise((done) => requestAnimationFrame(() => setTimeout(done)))")
            calm = 0 if self._pending else calm + 1

    @contextmanager
    def failing(self, path: str):
        def matches(url: str) -> bool:
            return urlsplit(url).path == path

        self._visit.page.route(matches, lambda route: route.fulfill(status=500, body=ERROR))
        yield
        self._visit.page.unroute(matches)


def test_each_screen_shows_each_failed_request_and_claims_no_health(browser, agent):
    agent.put("/v1/kv/read-by-the-test", "value")
    wrong, tried = [], 0
    with browser.visit(agent.url, may_fail="Failed to load") as visit:
        visit.page.add_init_script("window.setInterval = () => 0")  # the navigation's lookups are no screen's
        visit.open("signin")
        visit.page.get_by_role("navigation", name="Main").get_by_role("link").first.wait_for()
        network, main = Network(visit), visit.page.locator("main")
        for pattern in visit.run("screens.js", "({ SCREENS }) => SCREENS.map(({ path }) => path)", None):
            for address in ADDRESSES[pattern] if ":" in pattern else ADDRESSES.get(pattern, [pattern]):
                network.open("signin")
                network.paths.clear()
                network.open(address)
                visit.settle()
                assert main.locator(".failures").count() == 0, main.inner_text()
                for path in sorted(network.paths):
                    with network.failing(path):
                        for keeps in (True, False):  # with an earlier result, and without
                            network.open(address, keeps=keeps)
                            text, tried = main.inner_text(), tried + 1
                            if ERROR not in text or CLAIM.search(text) or main.locator("[aria-busy=true]").count():
                                wrong.append((address, path, keeps, text[:400]))
                    network.open(address)
    agent.request("DELETE", "/v1/kv/read-by-the-test")
    assert not wrong, json.dumps(wrong, indent=1, ensure_ascii=False)
    assert tried > 100
