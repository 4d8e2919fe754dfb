"""The screens with which people change and examine things: as somebody with the page alone does it."""

import re
from collections.abc import Iterator
from urllib.parse import quote

import httpx
import pytest

from tests.browser.page_mesh import LONG, MARKUP, TURNED
from tests.support.agents.processes import AgentProcess, wait_until
from tests.support.host.browsers import needs_browser

pytestmark = needs_browser

LOOKS = [(360, "dark"), (1024, "light"), (1920, "dark")]
SCREENS = [
    "requests",
    "explain?source=web&destination=api",
    "intentions",
    "intentions?view=rules",
    "intentions/api?source=web",
    "config",
    "config/new",
    "config/service-defaults/web",
    "config/resource/VirtualService%2Fdefault%2Forders",
    "kv",
    f"kv/{quote(MARKUP, safe='')}",
    "kv/bytes",
    "kv/new",
    "sessions",
    "servers",
    "signin",
]
ORDERS = """apiVersion: networking.istio.io/v1
kind: VirtualService
metadata:
  name: orders
spec:
  hosts: [web]
  http:
  - route: [{destination: {host: web}}]
    timeout: 3s
"""


@pytest.fixture(scope="module")
def others(agent: AgentProcess) -> Iterator[httpx.Client]:
    """With something for each screen to show."""
    with httpx.Client(base_url=agent.url, trust_env=False, timeout=20.0) as client:
        client.put("/v1/kv/bytes", content=bytes(range(256)))
        client.put("/v1/resources", content=ORDERS)
        session = client.put("/v1/session/create", json={"Name": MARKUP + TURNED}).json()["ID"]
        assert client.put("/v1/kv/leader", params={"acquire": session}, content=LONG.encode()).json() is True
        yield client


@pytest.fixture
def without_intentions_afterwards(others: httpx.Client) -> Iterator[None]:
    yield
    others.delete("/v1/config/service-intentions/api")


@pytest.mark.parametrize("path", SCREENS)
def test_each_screen_is_accessible_and_makes_no_third_party_requests(browser, agent, others, path):
    with browser.visit(agent.url, may_fail="/v1/kv/new") as visit:
        visit.open(path)
        for width, scheme in LOOKS:
            visit.look(width, scheme)
            visit.check_access()
        assert visit.page.locator("main img").count() == 0


@pytest.mark.usefixtures("without_intentions_afterwards")
def test_the_calls_that_an_intention_would_deny_are_shown_before_it_is_saved(browser, agent, others):
    wait_until(lambda: any(one["Edges"] for one in others.get("/v1/connect/edges").json()["Services"]))
    with browser.visit(agent.url) as visit:
        visit.open("intentions/api?source=web")
        visit.page.get_by_role("button", name="Deny web").click()
        preview = visit.page.get_by_text("would or may be denied").inner_text()
        assert re.match(r"(.+) of \1 requests? would", preview)  # web is the only caller of api
        assert others.get("/v1/config/service-intentions/api").status_code == 404
        visit.page.get_by_role("button", name="Save").click()
        visit.wait_text("Saved at")
        assert others.get("/v1/config/service-intentions/api").json()["Sources"][0]["Action"] == "deny"
        visit.open("explain?source=web&destination=api")
        visit.wait_text("Denied (403)")


@pytest.mark.usefixtures("without_intentions_afterwards")
def test_a_deny_without_a_sidecar_is_not_shown_as_a_denial(browser, agent, others):
    others.put("/v1/agent/service/register", json={"Name": "cart", "Port": 1})
    for name in ("api", "cart"):
        others.put(f"/v1/connect/intentions/exact?source=web&destination={name}", json={"Action": "deny"})
    try:
        with browser.visit(agent.url) as visit:
            visit.open("intentions")
            for label in ("web to api: denied", "web to cart: not enforced", "api to web: allowed"):
                visit.page.get_by_label(label).wait_for()
            for screen in ("intentions/cart", "explain?source=web&destination=cart"):
                visit.open(screen)
                visit.wait_text("cart has no sidecar")
    finally:
        others.delete("/v1/config/service-intentions/cart")
        others.put("/v1/agent/service/deregister/cart")


@pytest.mark.usefixtures("without_intentions_afterwards")
def test_the_peer_of_a_source_is_shown_and_survives_an_edit(browser, agent, others):
    sources = [{"Name": "web", "Peer": "east", "Action": "allow"}]
    others.put("/v1/config", json={"Kind": "service-intentions", "Name": "api", "Sources": sources})
    with browser.visit(agent.url) as visit:
        visit.open("intentions")
        visit.wait_text("peer:east/web")
        visit.open("intentions?view=rules")
        visit.wait_text("web from peer east")
        visit.open("intentions/api?source=web")
        assert visit.page.get_by_label("Peer (empty for local)").input_value() == "east"
        visit.page.get_by_role("button", name="Allow web").click()
        visit.page.get_by_role("button", name="Save").click()
        visit.wait_text("Saved at")
    stored = others.get("/v1/config/service-intentions/api").json()["Sources"]
    assert {(one["Name"], one.get("Peer")) for one in stored} == {("web", "east"), ("web", None)}


def test_the_list_and_the_editor_show_the_label_that_set_an_intention(browser, agent, others):
    others.put("/v1/connect/label-callers", json={"DestinationName": "ledger", "Names": ["web"]})
    try:
        with browser.visit(agent.url) as visit:
            visit.open("intentions?view=rules")
            visit.wait_text("mesh.allow on ")
            visit.open("intentions/ledger")
            visit.wait_text("web is set by mesh.allow on ")
    finally:
        others.put("/v1/connect/label-callers", json={"DestinationName": "ledger", "Names": []})


def test_requests_appear_as_they_end_with_the_deciding_rule(browser, agent, others):
    with browser.visit(agent.url) as visit:
        visit.open("requests?service=web&direction=outbound")
        visit.page.get_by_role("button", name="GET /").first.click()
        visit.wait_text("What the proxies decided")
        visit.wait_text("The proxy of web")


def test_a_concurrent_change_is_never_overwritten_silently(browser, agent, others):
    others.put("/v1/kv/shared", content="one\n")
    with browser.visit(agent.url) as visit:
        visit.open("kv/shared")
        visit.page.get_by_label("Value of shared").fill("mine\n")
        others.put("/v1/kv/shared", content="theirs\n")
        visit.wait_text("Someone else changed this")
        assert visit.page.get_by_role("button", name="Save").is_disabled()
        visit.page.get_by_role("button", name="Keep my version").click()
        visit.page.get_by_role("button", name="Save").click()
        visit.wait_text("Saved at")
    assert others.get("/v1/kv/shared?raw").text == "mine\n"


def test_a_value_with_crlf_line_endings_is_edited_as_text_and_keeps_them(browser, agent, others):
    others.put("/v1/kv/windows", content=b"one\r\ntwo\r\n")
    with browser.visit(agent.url) as visit:
        visit.open("kv/windows")
        area = visit.page.get_by_label("Value of windows")
        area.fill(area.input_value() + "three\n")
        visit.page.get_by_role("button", name="Save").click()
        visit.wait_text("Saved at")
    assert others.get("/v1/kv/windows?raw").content == b"one\r\ntwo\r\nthree\r\n"


def test_a_resources_errors_and_effect_are_shown_before_it_is_saved(browser, agent, others):
    with browser.visit(agent.url, may_fail="status of 400") as visit:
        visit.open("config/resource/VirtualService%2Fdefault%2Forders")
        text = visit.page.locator("textarea")
        text.fill(ORDERS.replace("timeout: 3s", "timeout: soon"))
        visit.page.get_by_role("button", name="Line 9").click()
        assert text.evaluate("area => area.value.slice(area.selectionStart, area.selectionEnd)") == "    timeout: soon"
        text.fill(ORDERS.replace("timeout: 3s", "timeout: 7s"))
        visit.page.get_by_role("heading", name="Effect on traffic").wait_for()
        visit.wait_text("timeout 7s")
        visit.page.get_by_role("button", name="Save").click()
        visit.wait_text("Saved at")
    assert "7s" in others.get("/v1/resources/VirtualService/default/orders").text


def test_without_acls_deleting_a_key_needs_its_name_and_works_by_keyboard(browser, agent, others):
    for key in ("gone", "kept"):
        others.put(f"/v1/kv/app/{key}", content="x")
    with browser.visit(agent.url) as visit:
        visit.open("kv/app%2Fgone")
        visit.page.get_by_role("button", name="Delete…").focus()
        for key in ("Enter", "Tab"):
            visit.page.keyboard.press(key)
        visit.page.keyboard.type("app/gon")
        visit.page.keyboard.press("Enter")
        assert others.get("/v1/kv/app/gone?raw").text == "x"
        visit.page.keyboard.type("e")
        visit.page.keyboard.press("Enter")
        visit.page.get_by_role("heading", name="app/", exact=True).wait_for()
        assert others.get("/v1/kv/app/gone").status_code == 404
