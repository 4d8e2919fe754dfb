"""Requests shows what the proxies decided, and Explain what the current rules would."""

import httpx
import pytest

from tests.support.agents.processes import wait_until
from tests.support.gateways.gateway_agent import gateway_mesh
from tests.support.gateways.istio_gateways import SELECTOR, gateway, prefix, routes, to
from tests.support.host.browsers import needs_browser

pytestmark = needs_browser

TO_API = 9191
SUBSETS = {name: {"Filter": f"Service.Meta.version == {name}"} for name in ("v1", "v2")}
CANARY = {
    "Match": {"HTTP": {"Header": [{"Name": "x-canary", "Exact": "true"}]}},
    "Destination": {"ServiceSubset": "v2"},
}
DENY_ADMIN = {"Action": "deny", "HTTP": {"PathPrefix": "/admin"}}
DENY_RED = {"Action": "deny", "HTTP": {"Header": [{"Name": "x-team", "Exact": "red"}]}}
ALLOW = {"Action": "allow", "HTTP": {"PathPrefix": "/"}}


def permit(mesh, *permissions):
    sources = [{"Name": "web", "Permissions": permissions}, {"Name": "edge", "Action": "allow"}]
    mesh.apply({"Kind": "service-intentions", "Name": "api", "Sources": sources})


def call(mesh, path, **headers):
    fields = {name.replace("_", "-"): value for name, value in headers.items()}
    return httpx.get(f"http://{mesh.agent.address}:{TO_API}{path}", headers=fields, trust_env=False).status_code


@pytest.fixture(scope="module")
def mesh(tmp_path_factory):
    with gateway_mesh(tmp_path_factory.mktemp("explanations")) as running:
        for version in SUBSETS:
            running.backend("api", f"api-{version}", version=version)
        running.agent.register("web", 8080, sidecar_port=21002, upstreams={"api": TO_API})
        running.gateway("edge", **SELECTOR)
        running.apply(
            {"Kind": "service-defaults", "Name": "api", "Protocol": "http"},
            {"Kind": "service-resolver", "Name": "api", "Subsets": SUBSETS, "DefaultSubset": "v1"},
            {"Kind": "service-router", "Name": "api", "Routes": [CANARY]},
            gateway(),
            routes(
                "site",
                ["shop.test"],
                {"match": [prefix("/old")], "redirect": {"uri": "/cart"}},
                to("api", prefix("/cart")),
            ),
        )
        permit(running, DENY_ADMIN, DENY_RED, ALLOW)
        running.wait(path="/cart", host="shop.test")
        wait_until(lambda: call(running, "/") == 200)
        yield running


def opened(visit, path, send):
    """Send a request until both proxies' records of it are shown, and return the text of its row and details."""
    row = visit.page.get_by_role("button", name=f"GET {path}", exact=True).first
    wait_until(lambda: send() and (visit.page.wait_for_timeout(700) or row.is_visible()))
    row.click()
    visit.wait_text("both sidecars")
    text = row.locator("xpath=ancestor::tr").inner_text() + visit.page.locator("td.details").inner_text()
    row.click()
    visit.page.mouse.move(0, 0)
    return text


@pytest.mark.parametrize("query", ["", "?service=web", "?service=api&direction=inbound&headers=yes"])
def test_a_real_request_is_explained_by_its_proxies(browser, mesh, query):
    with browser.visit(mesh.agent.url) as visit:
        visit.open(f"requests{query}")
        canary = opened(visit, "/canary", lambda: call(mesh, "/canary", x_canary="true") == 200)
        for text in (
            "web → api",
            "Rule api-0 matched",
            "sent it to v2.api",
            "permission 3 of the intention web -> api allows",
        ):
            assert text in canary
        assert "Denied" not in canary
        red = opened(visit, "/red", lambda: call(mesh, "/red", x_team="red") == 403)
        for text in ("403 denied", "Denied at api: permission 2 of the intention web -> api denies it"):
            assert text in red
        assert "Allowed" not in red


def test_a_request_through_a_gateway_is_explained_by_its_route(browser, mesh):
    with browser.visit(mesh.agent.url) as visit:
        visit.open("requests?service=edge")
        text = opened(visit, "/cart", lambda: mesh.request(path="/cart", host="shop.test").status == 200)
        assert "Allowed at api: the intention edge -> api allows it" in text
        assert "Allowed at edge: no policy of the gateway denies it" in text
        visit.page.get_by_role("button", name="GET /cart").first.click()
        visit.page.get_by_role("link", name="Explain a similar request").click()
        visit.wait_text("The gateway edge receives http://shop.test/cart")
        visit.open("explain?source=edge&destination=api")
        visit.wait_text("The gateway edge receives http://shop.test/cart")
        visit.wait_text("Allowed: ")
        visit.open("explain?destination=http://shop.test/old")
        visit.wait_text("The gateway responds to 100 % with 301")


def test_explain_evaluates_again_with_headers_and_without_stray_spaces(browser, mesh):
    with browser.visit(mesh.agent.url) as visit:
        visit.open("explain")
        explain = visit.page.get_by_role("button", name="Explain")
        for label, text in (
            ("Source", "web "),
            ("Destination", " api"),
            ("Path", "/later"),
            ("Headers", "a: b\nx-canary: true"),
        ):
            visit.page.get_by_label(label).fill(text)
        explain.click()
        visit.wait_text("Allowed: permission 3")
        visit.wait_text("100 % to v2.api")
        try:
            permit(mesh, {"Action": "deny", "HTTP": {"PathPrefix": "/later"}}, ALLOW)
            with visit.page.expect_request("**/v1/resources/explanation*"):
                explain.click()
            visit.wait_text("Denied (403): permission 1")
            visit.check_access()
        finally:
            permit(mesh, DENY_ADMIN, DENY_RED, ALLOW)


def test_a_link_without_a_request_explains_one_that_was_denied(browser, mesh):
    assert {call(mesh, "/admin") for _ in range(50)} == {403}
    with browser.visit(mesh.agent.url) as visit:
        visit.open("explain?source=web&destination=api")
        visit.wait_text("Denied (403): permission 1")
        assert visit.page.get_by_label("Path").input_value() == "/admin"


def test_the_notice_of_an_unreachable_agent_clears_without_a_matching_request(browser, mesh):
    with browser.visit(mesh.agent.url, may_fail="/v1/mesh/tap") as visit:
        visit.page.route("**/v1/mesh/tap*", lambda route: route.abort())
        visit.open("requests?service=api&status=5xx")
        visit.wait_text("The agent is unreachable")
        visit.page.unroute("**/v1/mesh/tap*")
        visit.page.get_by_text("The agent is unreachable").wait_for(state="detached")


def test_a_response_that_was_cut_short_is_not_the_proxys_own(browser, mesh):
    code = """({ decisions }, [Status, Details]) =>
        JSON.stringify(decisions({}, { records: { outbound: { Service: "web", Status, Details, Flags: "" } } }))"""
    cut = ["downstream_remote_disconnect", "upstream_reset_after_response_started{remote_reset}", "stream_idle_timeout"]
    with browser.visit(mesh.agent.url) as visit:
        visit.open("requests")
        for details in cut:
            assert "sent the status 200, but the call ended" in visit.run("core/decisions.js", code, [200, details])
        for reply in ([200, "direct_response"], [504, "stream_idle_timeout"]):
            assert f"responded itself with {reply[0]}" in visit.run("core/decisions.js", code, reply)
