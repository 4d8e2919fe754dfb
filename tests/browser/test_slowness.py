"""What is somebody's own while the page loads, reads and draws: his text, his place, and what he is about to click."""

import random

import pytest

from tests.support.host.browsers import needs_browser

pytestmark = needs_browser

_DRAWN = """async ({ h, draw }, states) => {
  const describe = ({ isLong, isTold, rows }) => [
    isTold && h("p", null, "told"),
    isLong ? [h("input"), h("p", null, "more")] : h("input"),
    [isTold && "told", h("b", null, "always")],
    rows.map((row) => h("button", { key: row }, row)),
    isLong && h("p", null, "long"),
    h("textarea"),
  ];
  const box = document.body.appendChild(document.createElement("div"));
  draw(box, describe(states[0]));
  const own = [...box.querySelectorAll("input, textarea, b")];
  return states.map((state) => {
    const buttons = new Map([...box.querySelectorAll("button")].map((one) => [one.textContent, one]));
    draw(box, describe(state));
    const fresh = document.createElement("div");
    draw(fresh, describe(state));
    const isKept = own.every((one) => one.isConnected);
    return isKept && [...box.querySelectorAll("button")].every((one) => one === (buttons.get(one.textContent) ?? one))
      && box.innerHTML === fresh.innerHTML;
  });
}"""


def test_elements_keep_their_identity_when_siblings_change(browser, agent):
    rng = random.Random(4)
    states = [
        {
            "isLong": rng.random() < 0.5,
            "isTold": rng.random() < 0.5,
            "rows": rng.sample("abcdef", rng.randrange(7)),
        }
        for _ in range(100)
    ]
    with browser.visit(agent.url) as visit:
        visit.open("signin")
        assert visit.run("core/dom.js", _DRAWN, states) == [True] * len(states)


def test_rules_can_be_edited_as_text_that_is_temporarily_invalid(browser, agent):
    with browser.visit(agent.url) as visit:
        visit.open("intentions/db")
        visit.page.get_by_text("Edit as JSON").click()
        text = visit.page.get_by_label("Intentions for db")
        text.press("Control+A")
        visit.page.keyboard.type('[{"Name": "web", "Action": "deny"}]')
        visit.wait_text("be denied")
        assert text.input_value() == '[{"Name": "web", "Action": "deny"}]'
        visit.page.get_by_role("button", name="Discard changes").click()


@pytest.mark.parametrize("key", ["note", "new-note"])
def test_edits_made_during_a_save_are_based_on_the_saved_text(browser, agent, key):
    agent.put("/v1/kv/note", "")
    with browser.visit(agent.url, may_fail="404") as visit:
        visit.open(f"kv/{key}")
        text, save = visit.page.locator("textarea"), visit.page.get_by_role("button", name="Sav")
        text.fill("one")
        saving = f"**/v1/kv/{key}?cas=*"
        with visit.waiting(f"**/v1/kv/{key}"):  # what is stored comes later than the answer that it is
            with visit.page.expect_response(saving), visit.waiting(saving):
                save.press("Enter")
                assert visit.page.evaluate("document.activeElement.textContent") == "Saving…"
                text.press("End")
                visit.page.keyboard.type(" two")
            visit.page.keyboard.type(" three")
        save.click()
        visit.page.get_by_role("heading", name="Unsaved changes").wait_for(state="detached")
        assert text.input_value() == "one two three"
        assert agent.get(f"/v1/kv/{key}?raw") == b"one two three"


def test_a_slow_save_does_not_undo_navigation(browser, agent):
    agent.put("/v1/kv/old", "x")
    with browser.visit(agent.url) as visit:
        visit.open("kv/old")
        deletion = "**/v1/kv/old?cas=*"
        with visit.page.expect_response(deletion), visit.waiting(deletion), visit.waiting("**/screens/nodes.js"):
            visit.page.get_by_role("button", name="Delete…").press("Enter")
            for key in ("Tab", "o", "l", "d", "Enter"):
                visit.page.keyboard.press(key)
            visit.page.get_by_role("link", name="Nodes").click()
            visit.page.get_by_role("heading", name="Nodes").wait_for()
            visit.page.get_by_role("link", name="Services").click()
            visit.page.get_by_role("searchbox").press_sequentially("we")
        visit.page.evaluate("new Promise(requestAnimationFrame)")
        visit.page.keyboard.type("b")
        assert visit.page.url.endswith("/ui/dc1/services?filter=web")


def test_a_click_hits_its_target_although_the_layout_shifts(browser, agent):
    with browser.visit(agent.url) as visit:
        visit.open("services")
        box = visit.page.get_by_role("button", name="Name").bounding_box()
        visit.page.mouse.move(box["x"] + 2, box["y"] + box["height"] - 2)
        visit.page.mouse.down()
        visit.call("core/notices.js", "say", "test", {"tone": "warning", "text": "Something happened"})
        visit.page.mouse.up()
        visit.wait_text("Something happened")
        assert visit.page.url.endswith("?sort=Name%3Aasc")


def test_the_request_list_pauses_under_the_pointer(browser, agent):
    with browser.visit(agent.url) as visit:
        visit.open("requests")
        visit.page.locator("tbody button").first.hover()
        first = visit.page.locator("tbody tr").first.element_handle()
        place = first.bounding_box()["y"]
        visit.wait_text("newer request")
        assert first.evaluate("row => row === row.parentNode.firstChild")
        assert first.bounding_box()["y"] == place


def test_nothing_is_clickable_before_its_position_is_known(browser, agent):
    with browser.visit(agent.url) as visit:
        with visit.waiting("**/v1/acl/mode"):
            visit.page.goto(f"{agent.url}/ui/dc1/checks")
            visit.page.get_by_text("Loading…").wait_for()
            assert visit.page.get_by_role("navigation").get_by_role("link").count() == 0
        visit.settle()
        choice = visit.page.get_by_role("checkbox")
        with visit.waiting("**/v1/health/state/any"):
            choice.press("Space")
            visit.page.get_by_text("Loading…").wait_for()
        visit.settle()
        choice.press("Space")
        assert visit.page.evaluate("document.activeElement.type") == "checkbox"


def test_a_failed_deletion_is_reported(browser, agent):
    agent.put("/v1/kv/stays", "x")
    with browser.visit(agent.url, may_fail="ERR_") as visit:
        visit.open("kv/stays")
        visit.page.route("**/v1/kv/stays?cas=*", lambda route: route.abort())
        visit.page.get_by_role("button", name="Delete…").press("Enter")
        visit.page.keyboard.press("Tab")
        visit.page.keyboard.type("stays")
        visit.page.keyboard.press("Enter")
        visit.page.locator("form").get_by_text("The agent is unreachable").wait_for()
