"""An editor saves exactly what the user changed, against the version that the user saw, and shows every error."""

from collections.abc import Iterator

import httpx
import pytest

from tests.support.agents.processes import AgentProcess
from tests.support.host.browsers import Visit, needs_browser

pytestmark = needs_browser

LOCK_FLAGS = 3304740253564472344
TO_SPARE = {"Weight": 10, "Service": "spare"}


@pytest.fixture(scope="module")
def own_agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[AgentProcess]:
    agent = AgentProcess("n1", tmp_path_factory.mktemp("editors"), "-dev", '-hcl=default_intention_policy = "deny"')
    agent.start()
    try:
        agent.wait_ready()
        agent.put("/v1/config", {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}})
        yield agent
    finally:
        agent.kill()
        agent.kill_workers()


@pytest.fixture
def colleague(own_agent: AgentProcess) -> Iterator[httpx.Client]:
    with httpx.Client(base_url=own_agent.url, trust_env=False, timeout=20.0) as client:
        yield client


@pytest.fixture
def visit(browser, own_agent: AgentProcess) -> Iterator[Visit]:
    with browser.visit(own_agent.url, may_fail="Failed to load") as found:
        yield found


def press(visit: Visit, name: str) -> None:
    visit.page.get_by_role("button", name=name, exact=True).click()


def save(visit: Visit) -> None:
    press(visit, "Save")
    visit.wait_text("Saved at")


def substitute(visit: Visit, old: str, new: str) -> None:
    text = visit.page.locator("textarea")
    assert old in text.input_value()
    text.fill(text.input_value().replace(old, new))


def create(visit: Visit, name: str) -> None:
    visit.open("kv")
    visit.page.get_by_label("Name of a new key").fill(name)
    visit.page.keyboard.press("Enter")


def splitter(name: str, *splits: dict[str, object]) -> dict[str, object]:
    return {"Kind": "service-splitter", "Name": name, "Splits": splits}


def test_a_rollback_after_a_save_without_effect_is_not_overwritten(visit, colleague):
    colleague.put("/v1/config", json=splitter("api", {"Weight": 90}, TO_SPARE)).raise_for_status()
    visit.open("config/service-splitter/api")
    substitute(visit, '"Kind"', '\n"Kind"')
    save(visit)
    substitute(visit, ": 90", ": 80")
    substitute(visit, ": 10", ": 20")
    visit.page.get_by_role("heading", name="Effect on traffic").wait_for()
    colleague.put("/v1/config", json=splitter("api", {"Weight": 100})).raise_for_status()
    visit.wait_text("Someone else changed this")
    assert visit.page.get_by_role("button", name="Save").is_disabled()
    assert visit.page.get_by_role("heading", name="Effect on traffic").count() == 0
    press(visit, "Keep my version")
    visit.wait_text("Effect on traffic")
    assert "90" not in visit.page.get_by_label("Traffic of").first.inner_text()
    save(visit)
    assert colleague.get("/v1/config/service-splitter/api").json()["Splits"][0]["Weight"] == 80


def test_a_change_that_the_page_has_not_received_yet_is_not_overwritten(visit, colleague):
    colleague.put("/v1/kv/race", content="one")
    visit.page.route("**/v1/kv/race?index=*", lambda _: None)
    visit.open("kv/race")
    substitute(visit, "one", "mine")
    colleague.put("/v1/kv/race", content="theirs")
    press(visit, "Save")
    visit.wait_text("Not saved: the stored version has changed")
    assert colleague.get("/v1/kv/race?raw").text == "theirs"


def test_nested_fields_and_large_numbers_survive_an_edit(visit, colleague):
    config = {"protocol": "http", "Hash": 2**63 - 1, "Status": {"ModifyIndex": 1.0}}
    entry = {"Kind": "proxy-defaults", "Name": "global", "Config": config, "Meta": {"Hash": "abc", "team": "red"}}
    colleague.put("/v1/config", json=entry).raise_for_status()
    visit.open("config/proxy-defaults/global")
    substitute(visit, "red", "blue")
    save(visit)
    stored = colleague.get("/v1/config/proxy-defaults/global").json()
    assert (stored["Config"], stored["Meta"]) == (config, {"Hash": "abc", "team": "blue"})
    assert isinstance(stored["Config"]["Status"]["ModifyIndex"], float)


def test_a_new_entry_in_hcl_opens_in_its_editor_which_writes_no_other(visit, colleague):
    visit.open("config/new")
    visit.page.locator("textarea").fill('Kind = "service-defaults"\nName = "cart"\nProtocol = "http"\n')
    press(visit, "Save")
    visit.page.get_by_role("heading", name="service-defaults cart").wait_for()
    substitute(visit, "cart", "cart2")
    visit.page.get_by_role("button", name="Save").dispatch_event("click")  # before the preview has arrived
    visit.wait_text("This would write service-defaults/cart2, but")
    visit.page.locator("textarea").fill("")
    visit.wait_text("The text is empty. To remove this object, use Delete.")
    assert colleague.get("/v1/config/service-defaults/cart2").status_code == 404


@pytest.mark.parametrize("flags", [LOCK_FLAGS, 2**64 - 1])
def test_a_key_keeps_its_flags(visit, colleague, flags):
    colleague.put("/v1/kv/flagged", params={"flags": flags}, content="one")
    visit.open("kv/flagged")
    substitute(visit, "one", "one\n")
    visit.wait_text("no newline at the end")
    save(visit)
    assert [(pair["Flags"], pair["Value"]) for pair in colleague.get("/v1/kv/flagged").json()] == [(flags, "b25lCg==")]
    visit.page.get_by_label("Flags").fill(str(2**64))
    visit.wait_text("Flags must be a whole number")


def test_create_stores_a_folder_and_only_opens_what_exists(visit, colleague):
    colleague.put("/v1/kv/app/db", content="hunter2")
    create(visit, "empty/")
    visit.wait_text("No keys in this folder.")
    create(visit, "app/")
    visit.page.get_by_role("link", name="db").wait_for()
    create(visit, " app / db ")
    visit.wait_text("Modify index")
    assert visit.page.get_by_label("Value of app/db").input_value() == "hunter2"
    assert {"empty/", "app/"} & set(colleague.get("/v1/kv/?keys").json()) == {"empty/"}
    for name in ("..", ".", "a//b"):
        create(visit, name)
        visit.wait_text("its parts cannot be empty")
    visit.open("kv/nowhere%2F")
    visit.wait_text("This folder does not exist")


def test_a_binary_value_is_uploaded_edited_and_downloaded(visit, colleague, tmp_path):
    (tmp_path / "value").write_bytes(b"\xff\x00\r\n")
    create(visit, "binary")
    with visit.page.expect_file_chooser() as chooser:
        press(visit, "Upload…")
    chooser.value.set_files(tmp_path / "value")
    visit.wait_text("+ /wANCg==")
    save(visit)
    assert colleague.get("/v1/kv/binary?raw").content == b"\xff\x00\r\n"
    visit.page.get_by_label("Show as").select_option("Hex")
    assert visit.page.get_by_role("heading", name="Unsaved changes").count() == 0
    substitute(visit, "00", "0")
    visit.wait_text("The value is not valid hex.")
    substitute(visit, "ff 0 ", "ff 01 ")
    save(visit)
    with visit.page.expect_download() as download:
        press(visit, "Download")
    assert download.value.path().read_bytes() == colleague.get("/v1/kv/binary?raw").content == b"\xff\x01\r\n"


def test_a_text_edit_is_not_reinterpreted_when_the_stored_value_becomes_binary(visit, colleague):
    colleague.put("/v1/kv/mixed", content="one")
    visit.open("kv/mixed")
    substitute(visit, "one", "abcd")  # also valid as base64 and as hex
    colleague.put("/v1/kv/mixed", content=b"\xff")
    press(visit, "Keep my version")
    save(visit)
    assert colleague.get("/v1/kv/mixed?raw").content == b"abcd"


def test_the_intentions_form_shows_its_errors_and_trims_names(visit, colleague):
    colleague.put("/v1/connect/intentions/exact?source=web&destination=pay", json={"Action": "allow"})
    visit.open("intentions/pay")
    press(visit, "Add source")
    visit.wait_text("Sources[1].Name is required")
    source = visit.page.get_by_label("Source (* for any)").last
    source.fill("web ")
    visit.wait_text('Sources[1] defines "web" more than once')
    source.fill(" cron ")
    visit.page.get_by_label("Action").last.select_option("deny")
    visit.page.route("**/v1/config?cas=*", lambda route: route.abort(), times=1)
    press(visit, "Save")
    visit.wait_text("The agent is unreachable, so the change may not be saved")
    save(visit)
    stored = colleague.get("/v1/config/service-intentions/pay").json()["Sources"]
    assert [(one["Name"], one["Action"]) for one in stored] == [("web", "allow"), ("cron", "deny")]


def test_the_intentions_editor_shows_that_learning_allows_other_sources(visit, own_agent, colleague):
    for port, name in enumerate(("billing", "ledger"), 8080):
        own_agent.register(name, port, sidecar_port=port + 13000)
    colleague.put("/v1/connect/learning?scope=service:billing").raise_for_status()
    visit.open("intentions/billing")
    visit.wait_text("Learning is on")
    visit.wait_text("but they are allowed for now")
    with visit.page.expect_response("**/v1/connect/matrix"):
        visit.open("intentions/ledger")
    visit.wait_text("The default policy denies sources that are not listed above.")
