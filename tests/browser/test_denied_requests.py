"""The web UI calls no cluster healthy in which a service's token was deleted."""

from contextlib import ExitStack

from mesh.acl.denied_services import LASTING_S
from tests.support.agents.processes import AgentProcess, wait_until
from tests.support.agents.token_requests import LOOKUP, MANAGEMENT, call, denied, token_of, wait_for_acls
from tests.support.host.browsers import needs_browser

pytestmark = needs_browser


def test_a_service_whose_token_was_deleted_is_named_with_the_fix(browser, tmp_path):
    acl = {"enabled": True, "default_policy": "allow", "tokens": {"initial_management": MANAGEMENT}}
    agent = AgentProcess("s1", tmp_path, "-server", "-bootstrap-expect=1", settings={"acl": acl})
    with ExitStack() as stack:
        stack.callback(agent.kill)
        agent.start()
        wait_for_acls(agent)
        token = token_of(agent, "web")
        assert call(agent, "/v1/agent/service/register", token["SecretID"], "PUT", {"Name": "web"}).is_success
        visit = stack.enter_context(browser.visit(agent.url))
        visit.open("topology")
        visit.wait_text("services are healthy")
        assert call(agent, f"/v1/acl/token/{token['AccessorID']}", method="DELETE").is_success

        def is_reported():
            return call(agent, LOOKUP, token["SecretID"]).status_code == 403 and denied(agent)

        wait_until(is_reported, timeout_s=4 * LASTING_S, interval_s=1)
        for screen in ("services/web", "topology"):
            assert is_reported()
            visit.open(screen)
            visit.wait_text("is denied by its agent")
            visit.wait_text("mesh service token web")
            assert "are healthy" not in visit.page.inner_text("body")
            visit.check_access()
