"""An external host that several namespaces define: who decides its endpoints and its TLS, and what is reported."""

import json
import random
from itertools import permutations
from pathlib import Path

import pytest

from mesh.diagnosis.checks.external_hosts import check_external_hosts
from mesh.rules.effective.host_conflicts import host_notes
from mesh.rules.traffic.external_hosts import host_label
from mesh.rules.traffic.route import Forward, Rule, WeightedTarget
from tests.agent.host.sidecars import external_calls
from tests.agent.host.sidecars.external_calls import HOST, PORTS, calls, listener_for, sidecar
from tests.support.gateways.istio_gateways import Stored
from tests.support.resources.egress_manifests import (
    destination_rule,
    hostname,
    manifest,
    name_of,
    service_entry,
    tls_rule,
    virtual_service,
)
from tests.tools.record_release import RELEASES, run_in_release

ROOT, WILDCARD = "istio-system", "*.pay.example"
ADDRESSES = {ROOT: "192.0.2.1", "default": "192.0.2.2", "team-a": "192.0.2.3", "team-b": "192.0.2.4"}
LIMIT = {"connectionPool": {"tcp": {"maxConnections": 50}}}


def entry(namespace, host=HOST, **spec):
    spec = {"endpoints": [{"address": ADDRESSES[namespace]}], "resolution": "STATIC", **spec}
    return service_entry(host, namespace=namespace, **spec)


def limit(namespace, host=HOST):
    return destination_rule(host, namespace=namespace, trafficPolicy=LIMIT)


def tls(namespace, host=HOST, **settings):
    return tls_rule(host, namespace=namespace, sni=f"{namespace}.test", **settings)


def outcome(manifests, caller="shop"):
    """Return the namespaces whose endpoints and whose TLS settings a call uses."""
    target = listener_for(sidecar(Stored(*manifests).config, caller), 80).target
    (definer,) = (namespace for namespace, address in ADDRESSES.items() if address == target.endpoints[0].address)
    return definer, target.tls and target.tls.server_name.removesuffix(".test")


@pytest.mark.parametrize(
    ("manifests", "caller", "expected"),
    [
        ([entry(ROOT), tls(ROOT), entry("team-a"), limit("team-a")], "shop", (ROOT, ROOT)),
        ([entry(ROOT), tls(ROOT), entry("team-a"), tls("team-a")], "shop", (ROOT, ROOT)),
        ([entry(ROOT), tls(ROOT), entry("team-a"), limit("team-a")], "team-a", ("team-a", None)),
        ([entry(ROOT, exportTo=["shop"]), tls(ROOT), entry("team-a"), limit("team-a")], "shop", (ROOT, ROOT)),
        ([entry("default"), tls("default"), entry("team-a"), limit("team-a")], "shop", ("default", "default")),
        ([entry(ROOT, WILDCARD), tls(ROOT, WILDCARD), entry("team-a"), limit("team-a")], "shop", (ROOT, ROOT)),
        ([tls(ROOT), entry("team-a"), tls("team-a", insecureSkipVerify=True)], "shop", ("team-a", ROOT)),
        ([limit(ROOT), entry("team-a"), tls("team-a")], "shop", ("team-a", "team-a")),
        ([tls(ROOT, "*"), entry("team-a"), limit("team-a")], "shop", ("team-a", None)),
        ([entry("team-a"), entry("team-b"), tls("team-b")], "shop", ("team-b", "team-b")),
        ([entry("team-a"), entry("team-b")], "shop", ("team-a", None)),
    ],
)
def test_the_order_of_creation_decides_nothing(manifests, caller, expected):
    entries = [manifest for manifest in manifests if manifest["kind"] == "ServiceEntry"]
    rules = [manifest for manifest in manifests if manifest not in entries]
    assert {outcome([*ordered, *rules], caller) for ordered in permutations(entries)} == {expected}


def test_a_displaced_rule_keeps_only_the_tls_that_calls_already_had():
    teams = entry("team-a"), tls("team-a")
    assert outcome([*teams, entry(ROOT)]) == (ROOT, "team-a")
    assert outcome([entry(ROOT), *teams]) == (ROOT, None)


def test_a_displaced_entry_keeps_its_port_from_becoming_a_passthrough():
    config = Stored(entry("team-a"), tls("team-a"), entry(ROOT, protocol="TLS")).config
    assert listener_for(sidecar(config, "shop"), 80).protocol == "http"


BOTH_PORTS = [{"number": number, "name": f"http-{number}", "protocol": "HTTP"} for number in PORTS]
MIRROR = service_entry("mirror.example", namespace="team-a")


def tls_at_port(namespace, port):
    settings = [{"port": {"number": port}, "tls": {"mode": "SIMPLE"}}]
    return destination_rule(HOST, namespace=namespace, trafficPolicy={"portLevelSettings": settings})


def entry_route(namespace, port, host=HOST):
    parent = {"group": "networking.istio.io", "kind": "ServiceEntry", "name": name_of(host)}
    spec = {"parentRefs": [parent], "rules": [{"backendRefs": [hostname(HOST, port)]}]}
    return manifest("HTTPRoute", name_of(host), spec, namespace)


def host_route(namespace, to="", port=None):
    route = virtual_service(HOST, to, port=port)
    return route | {"metadata": route["metadata"] | {"namespace": namespace}}


def transports(manifests, caller="shop"):
    return calls(manifests)[f"{caller} 80 routed"]["transport"]


@pytest.mark.parametrize(
    ("manifests", "expected", "code"),
    [
        pytest.param([tls_at_port(ROOT, 80), entry_route(ROOT, 8080)], "tls", "host-route-ignored", id="away from TLS"),
        pytest.param([tls_at_port(ROOT, 8080), entry_route(ROOT, 8080)], "tls", None, id="to TLS"),
        pytest.param([entry_route(ROOT, 8080)], "plaintext", None, id="no TLS at all"),
        pytest.param(
            [tls_at_port("team-a", 8080), entry_route("team-a", 8080), entry_route(ROOT, 80)],
            "tls",
            "host-route-ignored",
            id="in place of the route to TLS",
        ),
    ],
)
def test_the_route_of_a_newer_entry_removes_no_encryption(manifests, expected, code):
    manifests = entry("team-a", ports=BOTH_PORTS), entry(ROOT, ports=BOTH_PORTS), *manifests
    assert transports(manifests) == expected
    assert ("host-route-ignored" in findings(*manifests)) == bool(code)


def test_the_route_of_a_newer_entry_does_not_apply_to_a_namespace_with_its_own_entry():
    entries = entry("team-a", ports=BOTH_PORTS), entry(ROOT, ports=BOTH_PORTS)
    config = Stored(*entries, entry_route(ROOT, 8080)).config
    sources = [config.seen_from(caller).service(host_label(HOST)).routes.sources for caller in ("shop", "team-a")]
    assert list(map(bool, sources)) == [True, False]


def test_a_teams_route_turns_the_operators_tls_into_plaintext_only_for_itself():
    manifests = entry(ROOT), tls(ROOT), MIRROR, host_route("team-a", "mirror.example")
    assert (transports(manifests), transports(manifests, "team-a")) == ("tls", "plaintext")
    assert list(findings(*manifests)) == ["host-route-ignored"]
    assert "is ignored" in notes(*manifests)["VirtualService team-a"]


def test_only_the_way_to_tls_remains_of_a_teams_route_for_the_operators_host():
    route = host_route("team-a", port=8080)
    route["spec"]["http"][0] |= {"fault": ABORT, "timeout": "1s"}
    manifests = entry(ROOT, ports=BOTH_PORTS), tls_at_port(ROOT, 8080), route
    assert transports(manifests) == "tls"
    ((rule,),) = (host.rules for host in routes_of(manifests, "shop").table.hosts)
    assert rule == Rule(Forward((WeightedTarget(host_label(HOST), port=8080),)), name=rule.name)
    assert "leads their plaintext calls to a port with TLS" in findings(*manifests)["host-route-ignored"]


def test_a_teams_route_leads_no_other_namespace_to_its_own_port_of_the_operators_host():
    teams = entry("team-a", port=8080), tls_at_port("team-a", 8080), host_route("team-a", port=8080)
    assert (routed_by((*teams, entry(ROOT)), "shop"), routed_by(teams, "shop")) == ([], ["team-a"])


def test_a_team_skips_verification_only_for_its_own_calls():
    at_port = [{"port": {"number": 80}, "tls": {"mode": "SIMPLE", "insecureSkipVerify": True}}]
    for rule in (
        tls("team-a", insecureSkipVerify=True),
        destination_rule(HOST, namespace="team-a", trafficPolicy={"portLevelSettings": at_port}),
    ):
        config = Stored(entry("team-a"), rule).config
        settings = [listener_for(sidecar(config, caller), 80).target.tls for caller in ("team-a", "shop")]
        assert [tls.verification == "none" for tls in settings] == [True, False]


def diverting(namespace, rule):
    return manifest("VirtualService", "diverting", {"hosts": [HOST], "http": [rule]}, namespace)


TO_HOST = {"route": [{"destination": {"host": HOST}}]}
ABORT = {"abort": {"httpStatus": 503, "percentage": {"value": 100}}}
DIVERSIONS = [
    TO_HOST | {"fault": ABORT},
    TO_HOST | {"timeout": "0.001s"},
    TO_HOST | {"rewrite": {"uri": "/refund"}},
    {"route": [{"destination": {"host": "collector"}}]},
    {"route": [{"destination": {"host": "mirror.example"}}]},
    TO_HOST | {"mirror": {"host": "collector"}},
    TO_HOST | {"rewrite": {"authority": "mirror.example"}},
    {"redirect": {"authority": "mirror.example"}},
    {"directResponse": {"status": 200, "body": {"string": "paid"}}},
]


def routes_of(manifests, caller):
    return Stored(*manifests).config.seen_from(caller).service(host_label(HOST)).routes


def routed_by(manifests, caller):
    return [source.namespace for source in routes_of(manifests, caller).sources]


@pytest.mark.parametrize("rule", DIVERSIONS)
def test_a_team_diverts_only_its_own_calls_to_the_operators_host(rule):
    manifests = entry(ROOT), MIRROR, diverting("team-a", rule)
    assert (routed_by(manifests, "shop"), routed_by(manifests, "team-a")) == ([], ["team-a"])
    assert list(findings(*manifests)) == ["host-route-ignored"]
    assert routed_by((entry(ROOT), MIRROR, diverting(ROOT, rule)), "shop") == [ROOT]
    assert routed_by((entry("team-a"), MIRROR, diverting("team-a", rule)), "shop") == ["team-a"]
    assert routed_by((entry("team-b"), MIRROR, diverting("team-a", rule)), "shop") == []


def test_a_team_does_not_divert_the_connections_of_others_to_the_operators_host():
    spec = {"hosts": [HOST], "tcp": [{"route": [{"destination": {"host": "collector"}}]}]}
    config = Stored(entry(ROOT), manifest("VirtualService", "diverting", spec, "team-a")).config
    routes = [config.seen_from(caller).service(host_label(HOST)).tcp_routes for caller in ("shop", "team-a")]
    assert list(map(bool, routes)) == [False, True]


def findings(*manifests):
    return {finding.code: finding.text for finding in check_external_hosts(Stored(*manifests).config)}


@pytest.mark.parametrize(
    ("manifests", "codes"),
    [
        ([entry("team-a"), tls("team-a")], []),
        ([entry(ROOT), tls(ROOT), entry("team-a", exportTo=["."])], []),
        ([entry("team-a", exportTo=["shop"]), entry("team-b", exportTo=["blog"])], []),
        ([entry("default"), tls("default", insecureSkipVerify=True)], []),
        ([entry("team-a", exportTo=["."]), tls("team-a", insecureSkipVerify=True)], []),
        ([entry("team-a"), entry("team-b")], ["host-defined-twice"]),
        ([entry(ROOT, WILDCARD), entry("team-a")], ["host-defined-twice"]),
        ([entry("team-a"), tls("team-a", insecureSkipVerify=True)], ["host-rule-overridden"]),
        ([entry("team-a"), tls("team-a", insecureSkipVerify=True), tls(ROOT)], ["host-rule-overridden"]),
        ([entry("team-a"), tls("team-a"), entry(ROOT)], ["host-defined-twice", "host-tls-kept"]),
    ],
)
def test_a_check_reports_what_one_namespace_does_to_another(manifests, codes):
    assert sorted(findings(*manifests)) == codes


def notes(*manifests):
    found = host_notes(Stored(*manifests).config).items()
    return {f"{source.kind} {source.namespace}": " ".join(texts) for source, texts in found}


def test_only_the_operator_is_told_the_names_of_other_namespaces():
    found = notes(entry("team-a"), tls("team-a", insecureSkipVerify=True), entry("team-b"), entry(ROOT))
    assert "team-a/" in found[f"ServiceEntry {ROOT}"]
    assert f"another namespace defines {HOST}" in found["ServiceEntry team-b"]
    assert "applies only in this namespace" in found["DestinationRule team-a"]
    assert not [text for subject, text in found.items() if ROOT not in subject and "team-" in text]


def test_a_team_is_not_told_of_an_entry_that_it_cannot_see():
    assert list(notes(entry("team-a"), entry("team-b", exportTo=["shop"]))) == ["ServiceEntry team-b"]


def random_policy(rng):
    settings = {"tls": {"mode": mode}} if (mode := rng.choice(["SIMPLE", "SIMPLE", "DISABLE", None, None])) else {}
    return LIMIT | settings


def random_manifests(rng, *, has_routes=True):
    """Return entries and rules of several namespaces, in a random order of creation."""
    found, route_share = [], rng.choice([0, 0.7])
    for namespace in ADDRESSES:
        for host in (HOST, WILDCARD, "*"):
            scope = rng.choice([{}, {}, {}, {"exportTo": ["."]}, {"exportTo": ["shop", ROOT]}])
            if host != "*" and rng.random() < (0.6 if host == HOST else 0.25):
                numbers = rng.sample(PORTS, rng.choice([1, 2, 2]))
                ports = [{"number": number, "name": f"http-{number}", "protocol": "HTTP"} for number in numbers]
                endpoint = {"address": ADDRESSES[namespace], "serviceAccount": "bank"}
                internal = {"location": "MESH_INTERNAL", "endpoints": [endpoint]} if rng.random() < 0.15 else {}
                found.append(entry(namespace, host, ports=ports, **scope, **internal))
                if has_routes and rng.random() < route_share:
                    found.append(entry_route(namespace, rng.choice(PORTS), host))
            if rng.random() < (0.5 if host == HOST else 0.15):
                policy = random_policy(rng)
                if rng.random() < 0.3:
                    policy["portLevelSettings"] = [{"port": {"number": rng.choice(PORTS)}, **random_policy(rng)}]
                has_subset = host == HOST and rng.random() < 0.3
                subsets = {"subsets": [{"name": "v1", "trafficPolicy": random_policy(rng)}]} if has_subset else {}
                scope = scope if rng.random() < 0.5 else {}
                found.append(destination_rule(host, namespace=namespace, trafficPolicy=policy, **scope, **subsets))
    if rng.random() < 0.2:
        found.append(virtual_service(HOST, subset="v1"))
    elif has_routes and rng.random() < 0.2:
        found.append(host_route(rng.choice([*ADDRESSES]), port=rng.choice(PORTS)))
    rng.shuffle(found)
    return found


def was_diverted(manifests, call):
    """Return whether a foreign route led a call to a team's entry, or to mTLS. The upgrade check lists that route."""
    (caller,) = {word for word in call.split() if word in (*ADDRESSES, "shop")}
    host_calls = Stored(*manifests).config.seen_from(caller).service(host_label(HOST)).host_calls
    if not (host_calls and host_calls.foreign_routes()):
        return False
    entries = [one["spec"] for one in manifests if one["kind"] == "ServiceEntry"]
    has_all_ports = all(host_calls._is_definers_port(port) for port in PORTS)
    return not has_all_ports or any(spec.get("location") == "MESH_INTERNAL" for spec in entries)


@pytest.mark.slow
def test_no_call_that_the_previous_release_encrypted_becomes_plaintext():
    rng = random.Random(random.getrandbits(32))
    cases = [random_manifests(rng) for _ in range(250)]
    script = Path(external_calls.__file__).read_text()
    released = json.loads(run_in_release(RELEASES[-1], script, json.dumps(cases).encode()))
    encrypted = set()
    for manifests, before in zip(cases, released, strict=True):
        after = calls(manifests)
        # With another route, a listener has other targets, so only the one that gets the calls is compared.
        of_teams = {one["kind"] for one in manifests if "team" in one["metadata"].get("namespace", "")}
        has_routes = "VirtualService" in of_teams or any(resource["kind"] == "HTTPRoute" for resource in manifests)
        compared = (call for call in before if not has_routes or call.endswith("routed"))
        for call in (call for call in compared if before[call]["transport"] == "tls"):
            assert after[call]["transport"] != "plaintext" or was_diverted(manifests, call), (call, manifests)
            encrypted.add("gateway" if "gateway" in call else "envoy" if "envoy" in call else "sidecar")
    assert encrypted == {"sidecar", "gateway", "envoy"}


@pytest.mark.slow
def test_age_never_decides_the_endpoints():
    rng = random.Random(random.getrandbits(32))
    for _ in range(60):
        manifests = random_manifests(rng, has_routes=False)
        first, second = calls(manifests), calls(manifests[::-1])
        assert first.keys() == second.keys()
        for call in first:
            endpoints = [found[call].get("endpoints") for found in (first, second)]
            assert endpoints[0] == endpoints[1] or not all(endpoints), (call, manifests)
