"""The findings about services, from the real API's intentions and catalog and from simulated traffic."""

import msgspec
import pytest
import trio

from agent.api.observability.overview import DEPLOYMENT_S
from agent.cli.diagnosis.check import sort_findings
from agent.common.http.api_basics import ApiError
from agent.diagnosis.checks.cluster import AgentSelf
from agent.diagnosis.checks.suspects import with_known_causes
from agent.diagnosis.examination.queries import AgentQueries, Response
from agent.diagnosis.examination.run import _check_catalog, _check_services
from agent.system.runtime import Runtime
from mesh.model.catalog import Node, Service
from mesh.model.change import Change, Journal, ServiceSince
from mesh.model.check import Check
from mesh.model.command import Register
from mesh.model.host_workloads import READY_CHECK_NAMES
from tests.agent.api.registrations import register, sidecar
from tests.sim.incidents import Application
from tests.support.agents.incident_api import traffic_body
from tests.support.state import api_server


class Queries(AgentQueries):
    """`bodies` has the responses of the routes that only an agent serves."""

    def __init__(self, api, bodies):
        super().__init__(is_here=False)
        self._api, self.bodies = api, bodies

    def fetch(self, method, path, params, accept=()):
        if path in self.bodies:
            return Response(status=200, body=self.bodies[path], is_filtered=False)
        response = trio.from_thread.run(lambda: self._api.get(path, **params))
        if response.is_error:
            raise ApiError(path, response.status_code, response.text)
        return Response(status=response.status_code, body=response.content, is_filtered=False)


async def findings_of(api, app, changes=()):
    queries = Queries(api, {"/v1/mesh/traffic": await traffic_body(app, changes)})
    return sort_findings(await trio.to_thread.run_sync(lambda: list(_check_services(queries, None))))


@pytest.mark.parametrize(
    ("action", "code", "name", "fix"),
    [("deny", "calls-denied", "s1", "mesh explain -from s0 -to s1"), ("allow", "calls-fail", "s0", "")],
)
async def test_the_intentions_decide_why_a_failing_service_has_stopped_calling(api, action, code, name, fix):
    app = Application(1, size=3)
    app.run(120)
    app.services[0].fault = lambda *_: (0.0, True)
    app.run(60)
    for service in (app.gateway, *app.services):
        await register(api, "n0", service={"Service": service.name})
    await api.put("/v1/connect/intentions/exact", {"Action": action}, source="s0", destination="s1")
    await api.put("/v1/connect/intentions/exact", {"Action": "allow"}, source="s0", destination="*")
    first, *_ = await findings_of(api, app)
    assert (first.code, first.name, first.is_suspect) == (code, name, True)
    assert fix in first.fix


@pytest.mark.parametrize(
    ("changed_s", "stopped_s", "code"),
    [(0, 50, "calls-denied"), (40, 50, "traffic-stopped"), (0, 700, "traffic-stopped")],
    ids=["with the stop", "after the stop", "long ago"],
)
async def test_a_deny_that_stops_calls_comes_first_although_the_caller_hides_it(api, changed_s, stopped_s, code):
    app = Application(1, size=3)
    app.epoch_s = Runtime().unix_time_s() - 120 - stopped_s
    app.run(120)
    change = Change(
        app.epoch_s + 120 + changed_s, "intention", "s0 → s1", "changed", entry=("service-intentions", "s1")
    )
    app.services[0].calls = []
    app.run(stopped_s)
    await api.put("/v1/connect/intentions/exact", {"Action": "deny"}, source="s0", destination="s1")
    first, *rest = with_known_causes(await findings_of(api, app, (change,)))
    assert (first.code, first.is_suspect) == (code, code == "calls-denied")
    assert ("intention s0 → s1 changed" in first.text) == first.is_suspect
    assert "calls-denied" not in [finding.code for finding in rest]


@pytest.mark.parametrize("rate", [0.05, 1.5], ids=["few calls", "many calls"])
@pytest.mark.parametrize(
    ("upstream", "idle_s", "level"),
    [("db", 30, "warning"), ("db", 0, "failure"), ("dbb", 30, "failure"), ("alias", 30, "failure")],
    ids=["corrected", "still called", "still an upstream", "behind a redirect"],
)
async def test_a_missing_service_is_only_a_warning_once_its_upstream_is_corrected(api, rate, upstream, idle_s, level):
    app = Application(1, size=3)
    missing = app.services[0]
    missing.name, missing.calls, missing.fault = "dbb", [], lambda *_: (0.0, True)
    app.epoch_s, app.rate = Runtime().unix_time_s() - 150 - idle_s, rate
    app.run(140)
    app.rate = max(rate, 0.2)
    app.run(10)
    app.rate = 1e-9
    app.run(idle_s)
    await register(api, "n0", service={"Service": "gateway"})
    await register(api, "n0", service=sidecar("gateway", upstream))
    await api.put("/v1/config", {"Kind": "service-resolver", "Name": "alias", "Redirect": {"Service": "dbb"}})
    (finding,) = (finding for finding in await findings_of(api, app) if finding.name == "dbb")
    assert (finding.level, "no longer an upstream" in finding.text) == (level, level == "warning")


@pytest.fixture
def since(monkeypatch):
    """The times of the journal, for a later fixture `api`."""
    times = {}

    async def journal():
        return Journal(1, (), times)

    monkeypatch.setattr(api_server, "no_journal", journal)
    return times


@pytest.mark.parametrize(
    ("cause", "age_s", "healthy", "expected"),
    [
        ("stopping", 0, 1, ("service-deploying", "ok")),
        ("unreported", 0, 1, ("service-deploying", "ok")),
        ("port_closed", 0, 1, ("service-deploying", "ok")),
        ("port_closed", DEPLOYMENT_S, 1, ("instances-critical", "warning")),
        ("unhealthy_container", 0, 1, ("instances-critical", "warning")),
        ("stopping", 0, 0, ("instances-critical", "failure")),
    ],
    ids=["stopping", "registered", "starting", "starting for long", "failing", "the only instance"],
)
async def test_a_rolling_deployment_is_only_a_hint(since, api, cause, age_s, healthy, expected):
    check = Check("n0", "own", READY_CHECK_NAMES["container"], "critical", service_id="api", cause=cause)
    await api.backend.apply(Register(Node("n0", "10.0.0.1"), Service("api", "api"), (check,)))
    for number in range(healthy):
        await register(api, f"n{number + 1}", service={"Service": "api"})
    since["api"] = ServiceSince("critical", Runtime().unix_time_s() - age_s)
    found = await findings_of(api, Application(1, size=3))
    assert [(finding.code, finding.level) for finding in found if finding.name == "api"] == [expected]


async def test_an_instance_that_was_removed_during_the_check_is_not_missing_from_the_catalog(api):
    await register(api, "n0", service={"Service": "listed"})
    path, own = "/v1/agent/services", msgspec.convert({"Stats": {}, "DebugConfig": {"NodeName": "n0"}}, AgentSelf)
    queries = Queries(api, {path: b'{"listed": {}, "removed": {}, "missing": {}}'})
    assert not list(queries.evaluate("services", path, dict, lambda _: ()))
    queries.bodies[path] = b'{"listed": {}, "missing": {}}'
    (finding,) = await trio.to_thread.run_sync(lambda: list(_check_catalog(queries, own)))
    assert (finding.code, [ref.name for ref in finding.objects]) == ("not-in-catalog", ["missing"])
