"""Requests for certificates, and the life cycle of their orders on a simulated clock."""

import json
import random
from itertools import pairwise
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from agent.common.definitions.resources import read_resources
from mesh.model.check import GatewayReport
from mesh.model.security.private_keys import same_contents, without_private_key
from mesh.proxy.sidecar_config import FilterChain
from mesh.rules.definitions.certificate_check import require_stored_key
from mesh.rules.gateways.acme import schedule
from mesh.rules.gateways.acme.challenges import Confirmations, confirmations, confirmed
from mesh.rules.gateways.acme.history import history_after, history_document, history_for, limited_order
from mesh.rules.gateways.acme.orders import (
    Challenge,
    DnsChallenge,
    Order,
    issued_chain,
    issued_secret,
    order_document,
    order_for,
)
from mesh.rules.gateways.acme.records import StoredRecord, after_failed_removal, record_document, records_in, records_of
from mesh.rules.gateways.acme.requests import REQUEST_KINDS, requests_of
from mesh.rules.gateways.acme.schedule import (
    Checked,
    DnsOrderPlaced,
    Failed,
    Issued,
    OrderBegun,
    OrderPlaced,
    Pending,
    Published,
    Suggested,
)
from mesh.rules.gateways.acme.status import certificate_conditions
from mesh.rules.gateways.resource_access import TEAM_KINDS, may_manage
from mesh.rules.resources.document import document_of
from mesh.rules.resources.issuer_secrets import value_in
from mesh.rules.resources.stored_credentials import material_of
from mesh.rules.traffic.sources import Source
from tests.support.credentials.certificates import NOW_S, pem
from tests.support.credentials.pebble import certificate, issuer
from tests.support.credentials.secrets import CHAIN, KEY_PEM, OTHER_CHAIN, SHOP, entries_of, secret
from tests.support.gateways.gateway_api import gateway, listener
from tests.support.gateways.ingresses import ingress, ingress_class, with_tls
from tests.support.state.acl_states import authorizer_with

HOUR_S, DAY_S = 3600, 86400
ISSUER = issuer("https://ca.test/dir", "")
WANTED = certificate("shop", "shop.example")
SERVING = Confirmations(serving=3)
BY_HOOK = {"dns01": {"webhook": {"solverName": "any"}}}


def documents(*manifests):
    return [document_of(one) for one in entries_of(*map(json.dumps, manifests))]


def request_of(wanted=WANTED, by=ISSUER):
    return requests_of(documents(by, wanted))[0]


def with_acme(**fields):
    return ISSUER | {"spec": {"acme": ISSUER["spec"]["acme"] | fields}}


@pytest.mark.parametrize(
    ("manifest", "error"),
    [
        (certificate("shop", "*.*.example"), "spec.dnsNames[0]: '*.*.example' is not a host name"),
        (certificate("shop", "10.0.0.1"), "spec.dnsNames[0]: '10.0.0.1' is not a host name"),
        (certificate("shop"), "list from 1 to 100 host names"),
        (certificate("shop", "a.b", secretName="a/b"), "spec.secretName: 'a/b' is not a valid name"),
        (certificate("shop", "a.b", ipAddresses=["10.0.0.1"]), "spec.ipAddresses: an ACME certificate has only DNS"),
        (certificate("shop", "a.b", privateKey={"algorithm": "RSA", "size": 1024}), "spec.privateKey.size"),
        (with_acme(server="http://ca.test/dir"), "spec.acme.server: the value must be the https:// URL"),
        (with_acme(caBundle="nonsense"), "spec.acme.caBundle"),
        (with_acme(skipTLSVerify=True), "spec.acme.skipTLSVerify"),
        (with_acme(solvers=[{"dns01": {}}]), "spec.acme.solvers[0].dns01"),
        (with_acme(solvers=[{"dns01": {"akamai": {}}}]), "akamai: this DNS provider is not built in; use `rfc2136`"),
        (with_acme(solvers=[{"dns01": {"route53": {"accessKeyID": "a"}}}]), "set secretAccessKeySecretRef together"),
        (with_acme(solvers=[{"dns01": {"route53": {"region": "a"}}}]) | {"kind": "Issuer"}, "only a ClusterIssuer"),
        (with_acme(solvers=[{"dns01": {"cloudflare": {"apiKeySecretRef": {"name": "a", "key": "b"}}}}]), "email"),
        (with_acme(solvers=[{"dns01": {"webhook": {"solverName": "/bin/sh"}}}]), "solverName: the value must be the"),
        (with_acme(solvers=[{"dns01": {"webhook": {"solverName": "a", "config": {"a": 1}}}}]), "webhook.config"),
        (with_acme(solvers=[{"dns01": {"rfc2136": {"nameserver": "a:0"}}}]), "rfc2136.nameserver"),
        (with_acme(solvers=[{"dns01": {"rfc2136": {"nameserver": "a", "tsigKeyName": "a"}}}]), "Ref is missing"),
        (with_acme(solvers=[BY_HOOK | {"selector": {"matchLabels": {"a": "b"}}}]), "only the label `namespace`"),
        (with_acme(externalAccountBinding={"keyID": "a"}), "externalAccountBinding: keySecretRef is missing"),
        (ISSUER | {"spec": {"selfSigned": {}}}, "spec.selfSigned: Mesh issues only through ACME"),
    ],
    ids=lambda one: one if isinstance(one, str) else "",
)
def test_a_certificate_that_cannot_be_ordered_is_rejected_by_name(manifest, error):
    (fault,) = read_resources({"": json.dumps(manifest).encode()}).faults
    assert error in fault.text


@pytest.mark.parametrize(
    ("manifest", "field"),
    [
        (with_acme(privateKeySecretRef={"name": "account"}), "spec.acme.privateKeySecretRef"),
        (with_acme(solvers=[{"http01": {"ingress": {"class": "nginx"}}}]), "spec.acme.solvers[0].http01"),
        (with_acme(solvers=[{"selector": {"dnsZones": ["a.b"]}}]), "spec.acme.solvers[0].selector"),
        (certificate("shop", "a.b", privateKey={"encoding": "PKCS1"}), "spec.privateKey.encoding"),
        (certificate("shop", "a.b", revisionHistoryLimit=1), "spec.revisionHistoryLimit"),
    ],
    ids=lambda one: one if isinstance(one, str) else "",
)
def test_a_field_without_effect_gets_a_note(manifest, field):
    (accepted,) = read_resources({"": json.dumps(manifest).encode()}).accepted
    (note,) = accepted.notes
    assert (field in note, "no effect" in note) == (True, True)


def test_an_annotated_gateway_requests_the_host_names_of_each_secret():
    def https(name, secret, **fields):
        return listener(name, 443, "HTTPS", tls={"certificateRefs": [{"name": secret}]}, **fields)

    hosts = [https(name, "shop", hostname=f"{name}.test") for name in "ba"]
    edge = gateway(*hosts, https("any", "other"), https("wild", "other", hostname="*.test"))
    assert requests_of(documents(ISSUER, edge)) == []
    edge["metadata"]["annotations"] = {"cert-manager.io/cluster-issuer": "pebble"}
    without_name, wildcard, request, later = requests_of(documents(ISSUER, edge, WANTED))
    assert ("no hostname" in without_name.message, "DNS-01" in wildcard.message) == (True, True)
    assert (request.certificate.names, later.reason) == (("a.test", "b.test"), "Conflict")


@pytest.mark.parametrize(
    "annotation", [{"cert-manager.io/cluster-issuer": "pebble"}, {"kubernetes.io/tls-acme": "true"}]
)
def test_an_annotated_ingress_requests_its_tls_hosts_if_its_class_is_served(annotation):
    web = ingress("web", spec=with_tls("shop", "b.test", "a.test"), **annotation)
    assert requests_of(documents(ISSUER, web)) == []
    (request,) = requests_of(documents(ISSUER, ingress_class(), web))
    assert (request.secret.name, request.certificate.names) == ("shop", ("a.test", "b.test"))


def test_tls_acme_does_not_choose_between_issuers():
    web = ingress("web", spec=with_tls("shop", "a.test"), **{"kubernetes.io/tls-acme": "true"})
    (request,) = requests_of(documents(ISSUER, issuer("https://other.test/dir", "", "other"), ingress_class(), web))
    assert "needs exactly one ClusterIssuer" in request.message


def test_an_issuer_serves_only_its_own_namespace():
    own = ISSUER | {"kind": "Issuer", "metadata": {"name": "pebble", "namespace": "other"}}
    assert request_of(certificate("shop", "a.b", issuerRef={"name": "pebble"}), own).reason == "IssuerNotFound"


def test_other_names_or_another_ca_need_a_new_certificate_which_keeps_the_client_ca():
    request, former = request_of(), document_of(entries_of(secret(ca_crt=OTHER_CHAIN))[0])
    issued = issued_secret(request, CHAIN, KEY_PEM, former)
    assert (issued_chain(request, former), issued_chain(request, issued)) == ("", CHAIN)
    assert material_of(issued).ca == OTHER_CHAIN
    (sent,) = read_resources({"": issued.source.encode()}).accepted
    assert issued_chain(request, document_of(entries_of(sent.source)[0])) == CHAIN
    assert issued_chain(request_of(by=with_acme(email="other@shop.test")), issued) == CHAIN
    for changed in (request_of(certificate("shop", "a.b")), request_of(by=with_acme(server="https://other.test"))):
        assert issued_chain(changed, issued) == ""


class Simulation:
    """An order whose state passes through its stored form after each step, as if every step had a new leader."""

    def __init__(self, wanted=WANTED, **outcomes):
        self.request, self.outcomes = request_of(wanted), outcomes
        self.order, self.chain, self.now_s = Order(self.request.digest), "", NOW_S
        self.times_s, self.histories = {}, {}

    def replace_certificate(self, wanted=WANTED):
        """Delete the Certificate and its Secret, and apply another."""
        self.request, self.chain = request_of(wanted), ""
        self.order = limited_order(self.request, self.histories.get)
        return self

    def usual(self, action):
        if action == "poll":
            return Issued(pem(SHOP.change(not_before_s=self.now_s, not_after_s=self.now_s + 90 * DAY_S).build()))
        placed = OrderPlaced("https://ca.test/order", (Challenge("https://ca.test/challenge", "token", "token.print"),))
        return {"begin": OrderBegun(KEY_PEM), "place": placed, "validate": Pending()}.get(action, Suggested(0, DAY_S))

    def run(self, duration_s, gateways=SERVING):
        end_s = self.now_s + duration_s
        while (step := schedule.next_step(self.request, self.order, self.chain, gateways, self.now_s)).at_s <= end_s:
            self.now_s = max(self.now_s, step.at_s)
            if step.action != "wait":
                self.perform(step.action)
        self.now_s = end_s
        return self

    def perform(self, action):
        self.times_s.setdefault(action, []).append(self.now_s - NOW_S)
        outcome = self.outcomes.get(action, lambda _: None)(self) or self.usual(action)
        outcome = schedule.check_outcome(self.request, self.order, outcome, self.now_s)
        order, history = schedule.after(self.order, outcome, self.now_s), history_for(self.request, self.histories.get)
        history = history_after(history, outcome, order, self.now_s, is_renewal=bool(self.chain))
        stored, shared = order_document(self.request.secret, order), history_document(self.request, history)
        self.histories[shared.key] = shared
        self.order = limited_order(self.request, {stored.key: stored, **self.histories}.get)
        self.chain = outcome.chain_pem if isinstance(outcome, Issued) else self.chain

    def days(self, action):
        return [round(one / DAY_S) for one in self.times_s[action]]

    def conditions(self):
        stored = [*documents(ISSUER, WANTED), order_document(self.request.secret, self.order)]
        stored += [issued_secret(self.request, self.chain, KEY_PEM, None)] if self.chain else []
        (found,) = certificate_conditions({one.key: one for one in stored}, self.now_s).values()
        return [(one.type, one.status, one.reason) for one in found]


@pytest.mark.parametrize(
    ("spec", "days"),
    [
        ({}, [0, 60, 120]),
        ({"renewBefore": "240h"}, [0, 80]),
        ({"renewBeforePercentage": 50}, [0, 45, 90]),
        ({"renewBefore": "9000h"}, [0, 60, 120]),
    ],
)
def test_a_certificate_is_renewed_before_it_expires(spec, days):
    simulation = Simulation(certificate("shop", "shop.example", **spec)).run(130 * DAY_S)
    assert (simulation.days("place"), simulation.order.key, simulation.order.challenges) == (days, "", ())


def test_the_ca_can_request_an_early_renewal():
    def suggest(simulation):
        is_revoked = simulation.now_s > NOW_S + 9.5 * DAY_S and len(simulation.times_s["place"]) == 1
        return Suggested(simulation.now_s - 1 if is_revoked else 0, DAY_S)

    assert Simulation(ask_suggestion=suggest).run(75 * DAY_S).days("place") == [0, 10, 70]


def test_early_renewals_stay_below_the_weekly_limit():
    simulation = Simulation(ask_suggestion=lambda one: Suggested(one.now_s, HOUR_S)).run(13 * DAY_S)
    assert simulation.days("place") == [0] * 4 + [7] * 4
    simulation.chain = ""  # the Secret was deleted
    assert simulation.run(HOUR_S).conditions() == [("Ready", False, "RateLimited")]


def test_failed_validations_stay_below_five_an_hour_and_keep_the_old_certificate():
    simulation = Simulation().run(59 * DAY_S)
    assert simulation.conditions() == [("Ready", True, "Ready")]
    simulation.outcomes["poll"] = lambda _: Failed("ValidationFailed", "no route", ends_order=True)
    attempts_s = simulation.run(20 * DAY_S).times_s["validate"][1:]
    assert all(later - earlier > HOUR_S for earlier, later in zip(attempts_s, attempts_s[4:], strict=False))
    assert max(later - earlier for earlier, later in pairwise(attempts_s)) < 9 * HOUR_S
    assert simulation.conditions() == [("Ready", True, "Ready"), ("Issuing", False, "ValidationFailed")]
    assert simulation.run(20 * DAY_S).conditions()[0] == ("Ready", False, "Expired")
    del simulation.outcomes["poll"]
    assert simulation.run(9 * HOUR_S).conditions() == [("Ready", True, "Ready")]


@pytest.mark.parametrize(("retry_after_s", "times_s"), [(5000, [0, 5000]), (0, [0, 3600, 7200])])
def test_a_rate_limit_is_waited_out(retry_after_s, times_s):
    simulation = Simulation(place=lambda _: Failed("RateLimited", "too many", retry_after_s)).run(2.5 * HOUR_S)
    assert (simulation.times_s["place"], simulation.conditions()) == (times_s, [("Ready", False, "RateLimited")])


@pytest.mark.parametrize("seed", range(5))
def test_outages_of_the_directory_never_cause_a_second_order(seed):
    rng = random.Random(seed)

    def flaky(_):
        return Failed("DirectoryUnavailable", "down") if rng.random() < 0.7 else None

    simulation = Simulation(place=flaky, validate=flaky, poll=flaky, ask_suggestion=flaky).run(2 * DAY_S)
    assert (len(simulation.times_s["begin"]), simulation.conditions()) == (1, [("Ready", True, "Ready")])


def test_validation_waits_for_the_gateways():
    assert "validate" not in Simulation().run(HOUR_S, Confirmations(serving=0, behind=2)).times_s
    (waited_s,) = Simulation().run(HOUR_S, Confirmations(serving=2, behind=1)).times_s["validate"]
    assert schedule.GATEWAY_WAIT_S <= waited_s < 2 * schedule.GATEWAY_WAIT_S


def test_a_gateway_also_confirms_the_challenges_that_it_leaves_to_others():
    own, other = ("b", "b.print"), ("a", "a.print")
    config = SimpleNamespace(acme_challenges=(own,), gateway=[SimpleNamespace(chains=[FilterChain("a", "http")])])
    outputs = [("edge", GatewayReport(challenges=(confirmed(config, (other,)),)))]
    assert confirmations((other, own), outputs, Confirmations(), 1.0) == Confirmations(1, 0, 1.0)


def test_an_old_order_waits_until_a_new_http_listener_has_reached_every_instance_of_the_service():
    challenges, simulation = (("token", "token.print"),), Simulation().run(HOUR_S, Confirmations())
    tcp, http = (
        GatewayReport(challenges=(confirmed(SimpleNamespace(acme_challenges=challenges, gateway=[listener])),))
        for listener in (SimpleNamespace(chains=[FilterChain("a", protocol)]) for protocol in ("tcp", "http"))
    )

    def count(*outputs, former=SERVING):
        return confirmations(challenges, outputs, former, simulation.now_s)

    assert count(("edge", tcp), ("edge", tcp)) == Confirmations()
    assert count(("edge", http), ("db", tcp)) == Confirmations(1, 0, simulation.now_s)
    partly = count(("edge", http), ("edge", tcp))
    assert "validate" not in simulation.run(schedule.GATEWAY_WAIT_S - 1, partly).times_s
    assert count(("edge", http), ("edge", tcp), former=partly) == partly
    assert "validate" in simulation.run(schedule.GATEWAY_WAIT_S, partly).times_s


@pytest.mark.parametrize(
    "outcome",
    [
        Pending(),
        Issued("nonsense"),
        Issued(OTHER_CHAIN),
        Issued(pem(SHOP.change(names=()).build())),
        Issued(pem(SHOP.change(not_before_s=0, not_after_s=1).build())),
    ],
    ids=["never ready", "malformed", "other key", "no names", "expired"],
)
def test_an_order_without_a_usable_result_fails_and_backs_off(outcome):
    simulation = Simulation(poll=lambda _: outcome).run(2 * HOUR_S)
    assert (simulation.chain, simulation.conditions()) == ("", [("Ready", False, "Rejected")])
    assert len(simulation.times_s["place"]) <= 5


def test_an_order_for_other_names_starts_without_the_former_backoff():
    failed = replace(Order(request_of().digest), retry_at_s=NOW_S + DAY_S)
    changed = request_of(certificate("shop", "a.b"))
    assert order_for(changed, order_document(changed.secret, failed)) == Order(changed.digest)


def test_open_orders_finish_before_more_are_placed():
    def due(*steps):
        request = request_of()
        return [action for action, _ in schedule.due_steps([(schedule.Step(*one), request) for one in steps], NOW_S)]

    assert due(("begin", 0), ("place", 0), ("poll", NOW_S), ("poll", NOW_S + 1)) == ["poll", "place", "begin"]
    assert due(("begin", 0), ("place", 0), *[("wait", NOW_S + 1)] * schedule.OPEN_ORDERS_MAX) == []
    assert due(("place", 0), *[("poll", NOW_S + HOUR_S)] * schedule.OPEN_ORDERS_MAX) == ["place"]


@pytest.mark.parametrize(
    ("first", "second", "due"),
    [
        (("begin", 0), ("begin", 0), ["first"]),
        (("begin", NOW_S + 1), ("begin", 0), ["second"]),
        (("begin", 0), ("place", 0), ["second"]),
        (("place", 0), ("place", 0), ["first"]),
        (("place", 0), ("poll", NOW_S + HOUR_S), []),
        (("wait", NOW_S + 1), ("begin", 0), []),
        (("ask_suggestion", 0), ("begin", 0), ["second", "first"]),
    ],
)
def test_requests_for_the_same_names_take_turns(first, second, due):
    steps = [
        (schedule.Step(*first), request_of(certificate("first", "a.test", "b.test"))),
        (
            schedule.Step(*second),
            request_of(certificate("second", "b.test", "a.test", privateKey={"algorithm": "RSA"})),
        ),
        (schedule.Step("ask_suggestion", NOW_S + 1), request_of()),
        (schedule.Step("place", 0), request_of(certificate("other", "a.test"))),
    ]
    started = [request.secret.name for _, request in schedule.due_steps(steps, NOW_S)]
    started.remove("other")
    assert started == due


def test_the_weekly_limit_survives_deleting_the_certificate():
    simulation = Simulation()
    for number in range(6):
        simulation.replace_certificate(certificate(f"shop{number}", "shop.example")).run(HOUR_S)
    assert simulation.replace_certificate().conditions() == [("Ready", False, "RateLimited")]
    history = history_for(simulation.request, simulation.histories.get)
    assert round((history.expires_at_s - NOW_S) / HOUR_S) == 7 * 24 + 3
    assert simulation.run(8 * DAY_S).days("place") == [0, 0, 0, 0, 7]


@pytest.mark.parametrize(
    ("outcomes", "attempts"),
    [
        ({"poll": lambda _: Failed("ValidationFailed", "no route", ends_order=True)}, 4),
        ({"place": lambda _: Failed("RateLimited", "too many", 0.9 * HOUR_S)}, 1),
    ],
)
def test_deleting_the_certificate_does_not_retry_past_the_cas_limits(outcomes, attempts):
    simulation = Simulation(**outcomes)
    for _ in range(10):
        simulation.replace_certificate().run(60)
    assert (len(simulation.times_s["place"]), simulation.conditions()) == (attempts, [("Ready", False, "RateLimited")])
    simulation.outcomes.clear()
    assert simulation.run(HOUR_S).conditions() == [("Ready", True, "Ready")]


def test_renewals_of_a_short_lived_certificate_do_not_block_a_new_request():
    def for_a_day(one):
        return Issued(pem(SHOP.change(not_before_s=one.now_s, not_after_s=one.now_s + DAY_S).build()))

    simulation = Simulation(poll=for_a_day).run(5 * DAY_S)
    assert simulation.replace_certificate().run(60).conditions() == [("Ready", True, "Ready")]


def by_hook(name, **selector):
    return {"dns01": {"webhook": {"solverName": name}}, "selector": selector}


SOLVERS = with_acme(
    solvers=[
        {"http01": {}},
        by_hook("zone", dnsZones=["shop.example"]),
        by_hook("deeper", dnsZones=["eu.shop.example"]),
        by_hook("name", dnsNames=["*.eu.shop.example"]),
        by_hook("team", dnsZones=["blog.shop.example"], matchLabels={"namespace": "blog"}),
    ]
)


@pytest.mark.parametrize(
    ("namespace", "name", "hook"),
    [
        ("blog", "shop.example", "zone"),
        ("blog", "*.shop.example", "zone"),
        ("blog", "workshop.example", None),
        ("blog", "a.eu.shop.example", "deeper"),
        ("blog", "*.eu.shop.example", "name"),
        ("blog", "*.blog.shop.example", "team"),
        ("other", "*.blog.shop.example", "zone"),
    ],
)
def test_the_most_specific_solver_wins(namespace, name, hook):
    solver = replace(request_of(by=SOLVERS), source=Source("Certificate", "site", namespace)).dns_solver(name)
    assert (solver and solver.provider.name) == hook


@pytest.mark.parametrize(
    "annotation",
    [{"cert-manager.io/cluster-issuer": "a"}, {"cert-manager.io/issuer": "a"}, {"kubernetes.io/tls-acme": "true"}],
)
def test_no_team_can_request_a_certificate_or_write_an_issuer(annotation):
    (plain,), (annotated,) = (
        documents(ingress("web", spec=with_tls("a", "a.test"), **one)) for one in ({}, annotation)
    )
    team = authorizer_with("service:write:*")
    assert (may_manage(team, plain), may_manage(team, annotated)) == (True, False)
    assert set(REQUEST_KINDS) & set(TEAM_KINDS) == {"Ingress"}


def test_a_name_that_no_solver_selects_is_not_ordered():
    assert "needs a DNS-01" in request_of(certificate("shop", "*.other.example"), SOLVERS).message
    assert "no solver" in request_of(by=with_acme(solvers=[by_hook("a", dnsZones=["other.example"])])).message


def test_an_annotation_requests_no_name_that_its_wildcard_covers():
    hosts, tls = ("*.shop.example", "a.b.shop.example", "a.shop.example"), {"certificateRefs": [{"name": "shop"}]}
    edge = gateway(*(listener(f"l{at}", 443, "HTTPS", hostname=one, tls=tls) for at, one in enumerate(hosts)))
    edge["metadata"]["annotations"] = {"cert-manager.io/cluster-issuer": "pebble"}
    assert request_of(edge, SOLVERS).certificate.names == hosts[:2]


def test_an_issuer_with_a_binding_has_its_own_account():
    bound = with_acme(externalAccountBinding={"keyID": "a", "keySecretRef": {"name": "a", "key": "a"}})
    assert request_of(by=bound).account != request_of().account == request_of(by=SOLVERS).account


def dns_simulation(*http_challenges, **outcomes):
    by_dns = (DnsChallenge("https://ca.test/dns", "shop.example", "value"),)
    placed = DnsOrderPlaced("https://ca.test/order", http_challenges, by_dns)
    usual = {"place": lambda _: placed, "publish": lambda _: Published(), "check": lambda _: Checked()}
    simulation = Simulation(**usual | outcomes)
    simulation.request = request_of(by=SOLVERS)
    simulation.order = order_for(simulation.request, None)
    return simulation


def test_validation_is_delayed_after_the_name_servers_have_the_records():
    simulation = dns_simulation(check=lambda _: Checked("lacks it")).run(1)
    order = schedule.after(simulation.order, Checked(), NOW_S + 5, 60)
    assert schedule.next_step(simulation.request, order, "", Confirmations(), NOW_S + 5) == ("validate", NOW_S + 65)


def test_orders_count_as_open_during_a_long_delay():
    delayed = [(schedule.Step("validate", NOW_S + 300), request_of())] * schedule.OPEN_ORDERS_MAX
    steps = [*delayed, (schedule.Step("place", 0), request_of())]
    assert [len(schedule.due_steps(steps, NOW_S, delay_s)) for delay_s in (60, 300)] == [1, 0]


def test_validation_waits_for_the_records_and_needs_gateways_only_for_http_challenges():
    def check(simulation):
        return Checked("lacks it" if simulation.now_s < NOW_S + 100 else "")

    simulation = dns_simulation(check=check).run(HOUR_S, Confirmations())
    assert (len(simulation.times_s["publish"]), 100 <= simulation.times_s["validate"][0] <= 130) == (1, True)
    assert (bool(simulation.chain), records_of(simulation.request, simulation.order)) == (True, [])
    assert "validate" not in dns_simulation(Challenge("url", "token", "print")).run(HOUR_S, Confirmations()).times_s


@pytest.mark.parametrize("outcome", [Checked("lacks it"), Failed("DnsFailed", "is down")])
def test_records_that_never_propagate_end_the_order_without_a_failed_validation(outcome):
    simulation = dns_simulation(check=lambda _: outcome)
    while not simulation.order.failures:
        simulation.run(10)
    order = simulation.order
    assert (order.reason, order.message.startswith("after 10 minutes, "), order.dns_challenges) == (
        "DnsFailed",
        True,
        (),
    )
    assert ("validate" in simulation.times_s, simulation.now_s - NOW_S < HOUR_S / 2) == (False, True)
    simulation.outcomes["check"] = lambda _: Checked()
    assert simulation.run(HOUR_S).chain


def test_another_solver_restarts_an_order_and_releases_its_records():
    simulation = dns_simulation(publish=lambda _: Failed("DnsFailed", "is down")).run(DAY_S)
    assert (len(simulation.times_s["place"]), len(records_of(simulation.request, simulation.order))) == (1, 1)
    fixed = request_of(by=with_acme(solvers=[BY_HOOK]))
    order = order_for(fixed, order_document(fixed.secret, simulation.order))
    assert (order.phase, order.retry_at_s, records_of(fixed, order)) == ("idle", 0, [])


def test_orders_that_wait_for_one_dns_provider_do_not_block_others():
    waiting = [(schedule.Step("publish", NOW_S + 1), request_of(by=SOLVERS))] * schedule.OPEN_ORDERS_MAX
    new = [request_of(certificate("new", f"a.{zone}"), SOLVERS) for zone in ("shop.example", "eu.shop.example", "test")]
    due = schedule.due_steps([*waiting, *((schedule.Step("place", 0), one) for one in new)], NOW_S)
    assert [request for _, request in due] == new[1:]


def test_the_removal_of_a_record_is_retried_for_a_week():
    simulation = dns_simulation(check=lambda _: Checked("lacks it")).run(1)
    (record,) = records_of(simulation.request, simulation.order)
    stored, now_s = StoredRecord(record), NOW_S
    while later := after_failed_removal(stored, now_s):
        (stored,) = records_in([record_document(later)])
        now_s = stored.retry_at_s
    assert (stored.record, round((now_s - NOW_S) / DAY_S)) == (record, 7)


def test_only_a_marked_secret_is_stored_for_issuers_and_reads_show_only_the_names_of_its_values():
    plain = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "tsig"}, "data": {"key": "c2VjcmV0Cg=="}}
    marked = plain | {"metadata": {"name": "tsig", "labels": {"mesh/issuer-secret": "true"}}}
    assert entries_of(json.dumps(plain)) == ()
    (sent,) = read_resources({"": json.dumps(marked).encode()}).accepted
    (entry,) = entries_of(sent.source)
    assert (value_in(document_of(entry), "key"), value_in(document_of(entry), "other")) == ("secret", "")
    read = without_private_key(entry)
    assert (entries_of(document_of(read).source), value_in(document_of(read), "key")) == ((read,), "")
    require_stored_key(read, read)  # applying what was read keeps the values
    (rotated,) = entries_of(json.dumps(marked | {"stringData": {"key": "other"}}))
    assert not same_contents(rotated, read)
