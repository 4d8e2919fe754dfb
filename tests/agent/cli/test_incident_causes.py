"""The first finding of `mesh check` after a simulated crash, deny, fault of a host or link, or end of all traffic."""

import msgspec
import pytest
from msgspec.structs import replace

from agent.cli.diagnosis.check import is_failure, sort_findings
from agent.cli.diagnosis.notifications import as_problem
from agent.cli.observability import traffic_view
from agent.diagnosis.checks import cluster, workloads
from agent.diagnosis.checks.suspects import with_known_causes
from agent.diagnosis.checks.traffic import check_traffic
from agent.diagnosis.traffic_metrics import SuspectRow, Traffic
from mesh.acl.authorizer import AclAuthorizer
from mesh.diagnosis import kinds
from mesh.diagnosis.finding import Finding
from mesh.diagnosis.objects import node_ref
from mesh.model.change import ServiceSince
from mesh.model.security.acl import Rule
from mesh.traffic_metrics.report import Silent
from tests.sim.incidents import REFUSED, Application, inject
from tests.support.agents.incident_api import judged, traffic_body

ADVICE = Finding.of(kinds.GOSSIP_UNENCRYPTED, "not encrypted")


def shop(entries=1):
    """Return gateway → s0 → s1, s2 and s3, and s3 → db. The gateway and s0 are on n0, and the rest on n1."""
    app = Application(1, size=4, is_replicated=False)
    entry, *upstreams = app.services
    entry.host, entry.calls, entry.is_parallel = 0, upstreams, False
    for service in upstreams:
        service.host, service.calls = 1, []
    upstreams[-1].calls, app.database.host = [app.database], 1
    app.entries = app.services[:entries]
    app.run(120)
    return app


async def traffic_of(app, **options):
    return msgspec.json.decode(await traffic_body(app, **options), type=Traffic)


async def findings_of(app, *others, denials=(), **options):
    services = (cluster.Service(row.name, row.instances.critical, 1, "") for row in app.summary().services)
    overview = cluster.Overview(tuple(services))
    traffic = await traffic_of(app, **options)
    of_traffic = check_traffic(traffic, overview, (), lambda _: (), reported_denials=denials)
    of_traffic = *cluster.check_not_listening(traffic, overview), *of_traffic
    return sort_findings(with_known_causes([ADVICE, *others, *cluster.check_services(overview), *of_traffic]))


def effects_of(found, cause):
    problems = [as_problem(finding, "", "cluster", has_leader=True) for finding in found]
    return {problem.name for problem in problems if problem.cause == (cause.group, cause.name)}


async def test_a_suspect_precedes_an_unrelated_failure_even_as_a_hint():
    app = shop()
    culprit = inject(app, "slow")
    app.run(60)
    first, second, *_ = await findings_of(app, Finding.of(kinds.PROXIES_DENIED, "denied"))
    assert (first.name, first.level, second.level) == (culprit.name, "ok", "failure")


@pytest.mark.parametrize("seconds", [50, 300])
async def test_a_crashed_database_explains_its_callers_although_its_edge_is_idle(seconds):
    app = shop()
    app.database.is_down = True
    app.run(seconds)
    first, *rest = await findings_of(app)
    assert (first.code, first.name, first.level) == ("instances-critical", "db", "failure")
    assert "likely root cause: it has no healthy instance" in first.text
    assert effects_of(rest, first) == {"s3", "s0"}
    assert not any(finding.is_suspect for finding in rest)


@pytest.mark.parametrize(("caller", "is_pointed"), [("s3", True), ("s1", False)])
async def test_the_advice_for_a_failing_caller_of_a_suspect_begins_there(caller, is_pointed):
    app = shop()
    app.services[0].calls, app.entries = [], app.services[1:]
    app.services[int(caller[1])].fault = lambda *_: (0.0, app.rng.random() < 0.7)
    app.run(20)
    traffic = await traffic_of(app)
    traffic = replace(traffic, suspects=(SuspectRow(service="db", kind="failing", text="calls hang"),))
    overview = cluster.Overview(tuple(cluster.Service(service.name, 0, 1, "") for service in app.services))
    found = {finding.name: finding for finding in check_traffic(traffic, overview, (), lambda _: ())}
    assert found[caller].fix.startswith("start with db, which it calls") == is_pointed
    assert f"read the log of {caller}" in found[caller].fix


async def test_the_advice_leads_to_a_database_that_has_just_stopped():
    app = shop()
    app.database.is_down = True
    app.run(20)
    assert {finding.name: finding.fix for finding in await findings_of(app)}["s3"].startswith("start with db")


async def test_a_service_that_is_down_is_not_narrowed_to_the_instance_that_failed_last():
    app = Application(1, size=3)
    app.run(120)
    culprit = app.services[1]
    culprit.fault = lambda instance, _: (0.0, instance == 0)
    app.run(10)
    culprit.is_down = True
    app.run(40)
    (suspect,) = (await traffic_of(app)).suspects
    assert (suspect.service, suspect.kind, suspect.where) == (culprit.name, "down", "")


async def test_a_stopped_service_without_a_health_check_is_the_suspect_and_not_its_caller():
    app = shop()
    app.database.is_down, app.silent = True, (Silent("db", "n1", "127.0.0.1:5432"),)
    app.run(60)
    first, *rest = await findings_of(app)
    assert (first.code, first.name, first.level, first.is_suspect) == ("not-listening", "db", "failure", True)
    assert not any(finding.is_suspect for finding in rest)


async def test_a_caller_is_blamed_only_with_a_doubt_if_some_instances_of_a_lost_upstream_do_not_listen():
    app = shop()
    app.is_replicated, app.database.is_down, app.silent = True, True, (Silent("db", "n1", "127.0.0.1:5432"),)
    app.run(60)
    (suspect,) = (await traffic_of(app)).suspects
    assert suspect.service == "s3"
    assert list(suspect.doubts) == ["its calls to db have stopped, and an instance there does not listen"]


async def test_an_upstream_that_went_down_long_before_does_not_explain_a_new_fault():
    app = shop()
    app.database.is_down, app.services[3].calls = True, []
    app.run(300)
    app.services[3].fault = lambda *_: (0.0, True)
    app.run(60)
    assert [suspect.service for suspect in (await traffic_of(app)).suspects] == ["s3"]


async def test_a_version_that_rejects_calls_is_a_suspect_although_no_caller_fails():
    app = Application(1, size=3)
    app.run(120)
    app.services[0].fault = lambda instance, path: (0.0, instance == 2 and path == "/list" and REFUSED)
    app.run(50)
    first, *_ = await findings_of(app)
    assert (first.code, first.name, first.level) == ("suspect", "s0", "ok")
    assert "got a 4xx response" in first.text
    assert "only at version v2 on n2" in first.text
    app.services[0].fault = None
    app.run(40)
    assert not (await traffic_of(app)).suspects


@pytest.mark.parametrize(
    ("instances", "before_s", "lasts_s"),
    [({0, 1, 2}, 120, 60), ({2}, 120, 20), ({2}, 0, 240)],
    ids=["from all versions", "briefly", "as always"],
)
async def test_other_4xx_responses_make_no_suspect(instances, before_s, lasts_s):
    app = Application(1, size=3)
    app.run(before_s)
    app.services[0].fault = lambda instance, path: (0.0, instance in instances and path == "/list" and REFUSED)
    app.run(lasts_s)
    app.services[0].fault = None
    for _ in range(3):
        assert not (await traffic_of(app)).suspects
        app.run(10)


async def test_calls_that_were_held_during_a_deployment_do_not_hide_that_it_rejects_calls():
    app = shop()
    culprit = app.services[1]
    culprit.held_until, culprit.fault = app.now + 5, lambda _, path: (0.0, path == "/list" and REFUSED)
    app.run(50)
    assert [(row.service, row.kind) for row in (await traffic_of(app)).suspects] == [("s1", "rejecting")]


async def test_a_restart_has_no_suspect():
    app = shop()
    for is_down in (True, True, False, False, False):
        app.database.is_down = is_down
        app.run(10)
        assert not (await traffic_of(app)).suspects


async def test_the_caller_is_no_suspect_just_after_its_upstream_has_returned():
    app = shop()
    app.database.is_down = True
    app.run(60)
    app.database.is_down, since = False, {"db": ServiceSince("passing", app.epoch_s + app.now)}
    for _ in range(4):
        app.run(10)
        traffic = await traffic_of(app, since=since)
        assert (traffic.suspects, traffic.unexplained) == ((), "")


@pytest.mark.parametrize("is_local", [False, True])
async def test_a_deny_comes_first_with_its_remedy(is_local):
    app = shop()
    app.denied = {("s0", "s2")}
    app.run(60)
    denials = app.denied if is_local else ()
    first, *rest = await findings_of(app, *workloads.check_missing_intentions(denials, lambda _: ()), denials=denials)
    assert (first.code, first.name, first.level) == ("calls-denied", "s2", "failure")
    assert ("mesh intention create s0 s2" if is_local else "mesh explain -from s0 -to s2") in first.fix
    assert effects_of(rest, first) == {"s0"}
    assert "calls-denied" not in {finding.code for finding in rest}


async def test_a_deny_that_the_callers_own_host_enforces_comes_first_with_its_remedy():
    app, denials = shop(), {("s0", "s2")}
    app.services[0].calls, app.services[0].fault = [], lambda *_: (0.0, True)
    app.run(60)
    first, *rest = await findings_of(app, *workloads.check_missing_intentions(denials, lambda _: ()), denials=denials)
    assert (first.code, first.name, first.level) == ("calls-denied", "s2", "failure")
    assert "mesh intention create s0 s2" in first.fix
    assert effects_of(rest, first) == {"s0"}


async def test_the_caller_is_no_suspect_after_a_deny_during_which_it_backed_off():
    app = shop()
    app.services[2].is_down = True  # the caller makes no attempts
    app.run(50)
    app.services[2].is_down, app.denied, app.rate = False, {("s0", "s2")}, 0.2
    app.run(10)
    app.denied, app.rate = set(), 1.5
    for _ in range(4):
        app.run(10)
        assert "s0" not in [suspect.service for suspect in (await traffic_of(app)).suspects]


@pytest.mark.parametrize(("effect", "level"), [((2.0, True), "failure"), ((0.3, False), "ok")], ids=["cut", "lossy"])
async def test_a_link_is_named_instead_of_the_services_behind_it(effect, level):
    app = shop(entries=2)
    app.network = lambda *hosts: effect if len(set(hosts)) == 2 else (0.0, False)
    app.run(60)
    first, *rest = await findings_of(app)
    assert (first.code, first.name, first.level) == ("suspect-link", "link between n0 and n1", level)
    assert effects_of(rest, first) == ({"s0", "s1"} if level == "failure" else set())
    assert not any(finding.is_suspect for finding in rest)


async def test_a_host_is_named_if_its_services_fail_with_their_own_responses():
    app = shop()
    app.services[0].calls, app.gateway.host = [], 2
    for service in app.services[1:]:
        service.fault = lambda *_: (0.0, True)
    app.entries += app.services[1:]
    app.run(60)
    first, *rest = await findings_of(app)
    assert (first.code, first.name) == ("suspect-host", "host n1")
    assert effects_of(rest, first) == {"s1", "s2", "s3"}


async def test_a_failed_member_replaces_the_suspect_and_takes_its_effects():
    app = shop()
    app.lost_nodes = {"n1"}
    app.network = lambda _, host: (2.0, True) if host == 1 else (0.0, False)
    app.run(60)
    lost = Finding.of(kinds.MEMBERS_FAILED, "1 failed: n1", "restart the agent", node_ref("n1"))
    first, *rest = await findings_of(app, lost)
    assert (first.code, first.level) == ("members-failed", "failure")
    assert effects_of(rest, first) == {"host n1", "s0", "s1"}


async def test_a_token_without_access_to_nodes_learns_of_no_link():
    app = shop()
    app.network = lambda *hosts: (2.0, True) if len(set(hosts)) == 2 else (0.0, False)
    app.run(60)
    traffic = await traffic_of(app, authorizer=AclAuthorizer([Rule("service", "", True, "read")]))
    assert "n1" not in repr(traffic)
    assert "could not be read" in traffic.suspects[0].doubts[-1]


@pytest.mark.parametrize("seconds", [40, 1800])
async def test_traffic_that_has_stopped_is_a_hint_and_is_never_called_healthy(seconds):
    app = shop()
    app.rate = 1e-9
    app.run(seconds + 10)
    found = await findings_of(app)
    (hint,) = (finding for finding in found if finding.name == "traffic")
    assert (hint.code, is_failure(hint, (), strict=True)) == ("traffic-stopped", False)
    assert "from gateway to s0, " in hint.text.split(": ", 1)[1][:20]
    table = traffic_view.services_table(judged(await traffic_of(app)))
    assert {row.level for row in table.rows} == {"warning"}
    app.rate = 3
    app.run(10)
    assert not (await traffic_of(app)).stopped


async def test_the_caller_at_which_traffic_stops_is_listed_first():
    app = shop()
    app.services[0].calls = []
    app.run(50)
    *before, last = (await traffic_of(app)).stopped
    assert {(row.source, row.note) for row in before} == {("s0", "s0 still gets calls")}
    assert (last.source, last.note) == ("s3", "")


@pytest.mark.parametrize("rates", [[0.1], [20, *[1e-9] * 5]], ids=["rare calls", "a job that runs every minute"])
async def test_irregular_traffic_has_not_stopped(rates):
    app = Application(1, size=3)
    for poll in range(60):
        app.rate = rates[poll % len(rates)]
        app.run(10)
        assert not (await traffic_of(app)).stopped
