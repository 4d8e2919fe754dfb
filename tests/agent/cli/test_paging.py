"""Scheduled checks against servers that keep incidents as PagerDuty's Events API and Opsgenie's Alert API document."""

import json
import os
import random
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from types import SimpleNamespace

import pytest
from apprise.plugins import jira, opsgenie, pagerduty

from agent.cli.diagnosis import notifications
from agent.cli.diagnosis.chat_services import find_service
from agent.cli.diagnosis.incidents import INCIDENTS_MAX, send_test
from agent.cli.diagnosis.paging_services import _KEY_ATTRIBUTES, keeps_incidents
from agent.cli.diagnosis.receivers import Receivers, compose_message, deliver, format_advice
from agent.cluster.gossip.servers import CLUSTER_TAG, NOTIFY_TAG
from agent.interfaces.analysis.checks.cluster import Member
from agent.interfaces.analysis.checks.finding import Finding
from mesh.errors import Unreachable
from mesh.findings import kinds
from mesh.findings.objects import node_refs, service_ref
from tests.support.host.sizes import sized

pytestmark = pytest.mark.filterwarnings("ignore:'imghdr' is deprecated")  # Apprise imports it

PAGERDUTY, OPSGENIE, JIRA = f"pagerduty://{'a' * 32}@{'b' * 20}", f"opsgenie://{'c' * 36}", f"jira://{'c' * 36}"


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        service, event = self.server, json.loads(self.rfile.read(int(self.headers["content-length"])))
        if "event_action" in event:
            key, text = event["dedup_key"], event["event_action"] == "trigger" and event["payload"]["summary"]
        elif self.path == "/":
            key, text = event["alias"], event["description"]
        else:
            key, text = self.path.removesuffix("/close?identifierType=alias").strip("/"), ""
        is_rejected = service.is_down or bool(text and service.rejected in text)
        if not is_rejected and not text:
            service.open.pop(key, None)
        elif not is_rejected and key not in service.open:
            service.open[key] = text
            service.pages.append(text)
        self.send_response(503 if is_rejected else 202)
        self.end_headers()
        self.wfile.write(b'{"requestId": "1"}')

    def log_message(self, *_):
        pass


@pytest.fixture
def service(monkeypatch):
    monkeypatch.setattr(os, "environ", {"no_proxy": "*"})
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.open, server.pages, server.is_down, server.rejected = {}, [], False, "\0"
        for urls in (pagerduty.PAGERDUTY_API_LOOKUP, opsgenie.OPSGENIE_API_LOOKUP, jira.JIRA_API_LOOKUP):
            monkeypatch.setitem(urls, "us", f"http://127.0.0.1:{server.server_port}")
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


class Hosts:
    """Hosts whose scheduled runs see each other's claims."""

    def __init__(self, folder, monkeypatch):
        self.folder, self.monkeypatch, self.tags, self.url, self.cluster = folder, monkeypatch, {}, PAGERDUTY, "one"

    def select(self, node):
        self.monkeypatch.setattr(notifications, "HISTORY_FILES", (self.folder / f"{self.cluster}-{node}",) * 2)
        return Receivers(url=self.url.replace("HOST", node))

    def run(self, minutes, *found, scope="cluster", has_leader=True, nodes=("h1",)):
        for node in nodes * minutes:
            self.check(node, [(finding, scope) for finding in found], has_leader=has_leader)

    def check(self, node, found, *, has_leader=True):
        def publish(_method, _path, parameters):
            self.tags[self.cluster, node] = parameters["claims"]

        members = [Member("server", 1, {CLUSTER_TAG: self.cluster})]
        members += [Member(key[1], 1, {NOTIFY_TAG: tag}) for key, tag in self.tags.items() if key[0] == self.cluster]
        problems = [notifications.as_problem(it, it.title, scope, has_leader=has_leader) for it, scope in found]
        api, scopes = SimpleNamespace(attempt=publish), {"agent", "cluster"}
        try:
            return notifications.notify(api, self.select(node), problems, scopes, node, members)
        except Unreachable:
            return None


@pytest.fixture
def hosts(tmp_path, monkeypatch):
    return Hosts(tmp_path, monkeypatch)


def failing(name, level="failure", kind=kinds.CALLS_FAIL):
    return Finding.of(kind, f"{kind.code} at {name}", "", service_ref(name), level=level)


def failed(*nodes):
    return Finding.of(kinds.MEMBERS_FAILED, f"failed: {nodes}", "", *node_refs(nodes))


NO_SERVER = Finding.of(kinds.NO_SERVER, "no server")


@pytest.mark.parametrize("url", [PAGERDUTY, f"{PAGERDUTY}?action=map&dedup=HOST", OPSGENIE, JIRA])
def test_each_problem_has_an_incident_until_it_ends(service, hosts, url):
    hosts.url, denied, outage = url, failing("api", "warning", kinds.CALLS_DENIED), failing("api")
    hosts.run(3, denied)
    hosts.run(3, outage, denied)
    assert len(service.open) == len(service.pages) == 2
    hosts.run(2, denied)
    assert ["calls-denied" in text for text in service.open.values()] == [True]
    hosts.run(2)
    assert not service.open


@pytest.mark.parametrize("url", [PAGERDUTY, f"{PAGERDUTY}?action=map&dedup=HOST"])
def test_hosts_that_lose_their_server_open_one_incident_for_all_its_effects(service, hosts, url):
    hosts.url, nodes = url, tuple(f"h{number}" for number in range(8))
    hosts.run(4, NO_SERVER, failing("api", "warning"), scope="agent", has_leader=False, nodes=nodes)
    (text,) = service.pages
    assert text.index("no server") < text.index("calls-fail")
    hosts.run(2, nodes=nodes)
    assert not service.open


def test_a_hosts_own_problem_has_an_incident_for_each_host_and_cluster(service, hosts):
    for hosts.cluster in ("one", "two"):
        hosts.run(2, failing("api"), scope="agent", nodes=("h1", "h2"))
    assert len(service.open) == 4


def test_effects_share_the_incident_of_their_cause_and_get_their_own_if_they_outlast_it(service, hosts):
    cache, caller = failing("cache"), failing("web")
    hosts.run(3, cache, caller._replace(caused_by="cache"))
    hosts.run(1, caller)
    assert len(service.pages) == 1
    hosts.run(1, caller)
    assert ["at web" in text and "at cache" not in text for text in service.open.values()] == [True]


@pytest.mark.parametrize(
    ("first", "then", "pages"),
    [
        (failing("api", "warning"), failing("api"), 2),
        (failing("api"), failing("api", "warning"), 1),
        (failed("a"), failed("a", "b"), 2),
        (failed("a", "b"), failed("a"), 1),
    ],
)
def test_an_open_incident_pages_again_only_if_its_problem_grows(service, hosts, first, then, pages):
    hosts.run(3, first)
    hosts.run(4, then)
    assert (len(service.open), len(service.pages)) == (1, pages)


def test_a_rejected_event_blocks_no_other_and_a_storm_is_sent_in_parts(service, hosts):
    service.rejected, storm = "at s0", [failing(f"s{number}") for number in range(INCIDENTS_MAX + 5)]
    hosts.run(2, *storm)
    assert len(service.open) == INCIDENTS_MAX - 1
    assert "503" in notifications.load_history().error
    service.rejected = "\0"
    hosts.run(1, *storm)
    assert len(service.open) == len(storm)
    assert not notifications.load_history().error


@pytest.mark.parametrize("keeps_key_in_url", [True, False])
def test_an_incident_of_0_8_is_not_repeated_and_is_resolved_with_its_last_problem(service, hosts, keeps_key_in_url):
    hosts.url, service.open["h1"] = f"{PAGERDUTY}?action=map&dedup=HOST", "opened by 0.8.0"
    former = hosts.select("h1")
    notifications.HISTORY_FILES[0].write_text(
        """{"tracked":[{"problem":{"scope":"cluster","group":"services","name":"api","title":"api","level":"warning",
        "text":"4 failed","fix":"","revision":"warning","topic":"c"},"streak":2,"is_own":true,"delivered":["warning"],
        "is_steady":true}],"topics":["c"],"error":""}"""
    )
    if not keeps_key_in_url:
        hosts.url = f"{PAGERDUTY}?action=map"
        notifications.hand_over(former, hosts.select("h1"))
    hosts.run(3, failing("api", "warning"))
    assert list(service.open.values()) == ["opened by 0.8.0"]
    hosts.run(2, failing("db"), failing("api", "warning"))
    assert len(service.open) == 2
    hosts.run(2, failing("db"))
    assert ["at db" in text for text in service.open.values()] == [True]


def test_open_problems_move_to_a_new_receiver_and_are_resolved_when_the_schedule_ends(service, hosts):
    hosts.run(2, failing("api"))
    former, hosts.url = hosts.select("h1"), OPSGENIE
    notifications.hand_over(former, hosts.select("h1"))
    assert not service.open
    hosts.run(1, failing("api"))
    assert len(service.open) == 1
    notifications.hand_over(hosts.select("h1"), Receivers())
    assert not service.open


@pytest.mark.parametrize("url", [PAGERDUTY, OPSGENIE])
def test_the_test_opens_an_incident_and_resolves_it_or_fails(service, url):
    send_test(Receivers(url=url), "h1")
    assert (len(service.pages), service.open) == (1, {})
    service.is_down = True
    with pytest.raises(Unreachable, match="503"):
        send_test(Receivers(url=url), "h1")


def test_a_message_for_which_apprise_makes_no_request_is_no_delivery(service):
    with pytest.raises(Unreachable, match="sent nothing to Opsgenie"):
        deliver(Receivers(url=f"{OPSGENIE}?action=note"), compose_message("h", [], []))


def test_a_key_in_the_url_gets_advice_unless_the_url_asks_for_plain_messages():
    assert "is not used" in format_advice(f"{PAGERDUTY}?dedup=x")
    assert format_advice(PAGERDUTY) == format_advice(f"{PAGERDUTY}?action=trigger&dedup=x") == ""


def test_apprise_has_the_attributes_that_carry_the_keys():
    urls = (
        OPSGENIE,
        JIRA,
        "amonit://token@instance",
        "pagertree://int_xxxxxxxxxx",
        "signl4://secret",
        "splunk://route@key",
    )
    services = {url: find_service(url) for url in urls}
    assert {type(found).__name__ for found in services.values()} == _KEY_ATTRIBUTES.keys()
    assert all(keeps_incidents(found, url) for url, found in services.items())


@pytest.mark.slow
@pytest.mark.parametrize("url", [PAGERDUTY, OPSGENIE])
@pytest.mark.parametrize("seed", range(sized(40)))
def test_after_any_sequence_exactly_the_lasting_problems_are_open(service, hosts, url, seed):
    rng, nodes, hosts.url = random.Random(seed), ["h1", "h2", "h3"], url
    shared_kinds = kinds.CALLS_FAIL, kinds.INSTANCES_CRITICAL
    shared, own = {}, {node: {} for node in nodes}

    def minute():
        for node in rng.sample(nodes, len(nodes)):
            found = [(failing(name, level, kind), "cluster") for (name, kind), level in shared.items() if level]
            found += [(failing(f"{node}-{name}", level), "agent") for name, level in own[node].items() if level]
            hosts.check(node, found)

    for _ in range(6):
        for _ in range(rng.randint(1, 6)):
            service.is_down = rng.random() < 0.2
            shared[rng.choice("ab"), rng.choice(shared_kinds)] = rng.choice(("", "warning", "failure"))
            own[rng.choice(nodes)][rng.choice("xy")] = rng.choice(("", "warning", "failure"))
            minute()
        service.is_down = False
        for _ in range(5):
            minute()
        lasting = [f"{kind.code} at {name}" for (name, kind), level in shared.items() if level]
        lasting += [f"calls-fail at {node}-{name}" for node in nodes for name, level in own[node].items() if level]
        assert sorted(text.splitlines()[-1].rpartition(": ")[2] for text in service.open.values()) == sorted(lasting)
        count = len(service.pages)
        minute()
        assert len(service.pages) == count
