"""The work that a resource causes grows only as its estimate does. Work is counted in function calls."""

import cProfile
import json
from contextlib import suppress
from itertools import combinations_with_replacement, count

import pytest
import trio

from agent.cluster.state.chain_check import check_apply
from agent.common.definitions.resources import read_resources
from mesh.effective.compiler import ConfigCompiler
from mesh.errors import Refused
from mesh.gateways.compiler import GatewayCompiler
from mesh.resources.document import Document, document_of
from mesh.resources.expansion import added_destinations, copied_values
from mesh.resources.kinds import ALL_KINDS, MESH_SETTINGS
from mesh.resources.translate import translate
from tests.support.gateways.gateway_api import gateway, listener
from tests.support.gateways.ingresses import ingress_class
from tests.support.resources.long_lists import lists_of, with_lists
from tests.support.state.state_backend import MemoryBackend

KINDS = {
    kind.name: kind for kind in (*ALL_KINDS, MESH_SETTINGS) if kind.name not in ("Secret", "ConfigMap", "Namespace")
}
SHORT, LONG = 2, 7
CALLS_PER_VALUE, CALLS_PER_DESTINATION = 30, 1500
NOISE_CALLS = 3 * (LONG - SHORT) ** 2
_names = count(1_000_000)


def new_name():
    """Return a prefix for services that no cache has seen."""
    return f"s{next(_names)}x"


def read(manifest, name="shop"):
    return read_resources({"": json.dumps(manifest).replace("shop", name).encode()})


@pytest.fixture
def measure(monkeypatch):
    """Return a function that counts the calls of a write, and the calls that its estimate allows."""

    async def in_this_thread(function, **_options):
        return function()

    monkeypatch.setattr(trio.to_thread, "run_sync", in_this_thread)

    async def measure(kind, lengths, at_gateway):
        manifest, backend, name = with_lists(kind, lengths, at_gateway=at_gateway), MemoryBackend(), new_name()
        parent = ingress_class() if kind.name == "Ingress" else gateway(listener(), name="shop0")
        stored = [read(parent, name).accepted[0].entry] if at_gateway else []
        with cProfile.Profile() as profile:
            entries = [accepted.entry for accepted in read(manifest, name).accepted]
            with suppress(Refused):
                await check_apply(backend, entries, (), datacenter="dc1")
            GatewayCompiler().compile(ConfigCompiler().compile({entry.key: entry for entry in (*stored, *entries)}))
        document = Document(kind.name, name, spec=manifest.get("spec", manifest))
        allowed = CALLS_PER_VALUE * copied_values(document) + CALLS_PER_DESTINATION * added_destinations(document)
        own = (row for row in profile.getstats() if "/trio/" not in getattr(row.code, "co_filename", ""))
        return sum(row.callcount for row in own), allowed, bool(entries)

    return measure


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "at_gateway"), [*((name, False) for name in KINDS), ("HTTPRoute", True), ("Ingress", True)]
)
async def test_every_product_of_two_lists_is_charged(name, at_gateway, measure):
    """The mixed difference cancels all work that is linear in each list. What remains is their product."""
    kind, uncharged, accepted = KINDS[name], {}, []
    for first, second in combinations_with_replacement(lists_of(kind.spec), 2):
        if first == second:
            corners = [({first: SHORT}, 1), ({first: LONG}, -2), ({first: 2 * LONG - SHORT}, 1)]
        else:
            corners = [({first: a, second: b}, 1 if a == b else -1) for a in (SHORT, LONG) for b in (SHORT, LONG)]
        for _pass in ("with imports and empty caches", "without"):
            results = [(await measure(kind, lengths, at_gateway), sign) for lengths, sign in corners]
            calls, allowed = (sum(sign * result[field] for result, sign in results) for field in (0, 1))
            if -NOISE_CALLS <= calls <= max(allowed, 0) + NOISE_CALLS:
                break
        if calls > max(allowed, 0) + NOISE_CALLS:
            uncharged[".".join(first), ".".join(second)] = calls, allowed
        accepted.append(all(result[2] for result, _sign in results))
    assert not uncharged, f"uncharged: {uncharged}"
    assert 2 * sum(accepted) >= len(accepted)


@pytest.mark.parametrize(
    ("name", "first", "second", "field"),
    [
        ("VirtualService", "hosts", "http.match.headers", "spec.http"),
        ("HTTPRoute", "rules.matches", "rules.filters.requestHeaderModifier.set", "spec.rules"),
        ("DestinationRule", "subsets", "trafficPolicy.loadBalancer.localityLbSetting.failover", "spec.subsets"),
        ("ServiceEntry", "hosts", "ports", "spec.ports"),
        ("ReferenceGrant", "from", "to", "spec.to"),
    ],
)
def test_two_long_lists_are_rejected_by_name_but_either_is_accepted(name, first, second, field):
    paths = tuple(first.split(".")), tuple(second.split("."))
    (fault,) = read(with_lists(KINDS[name], dict.fromkeys(paths, 600))).faults
    assert fault.text.startswith(f"{field}: ")
    assert "values, more than the limit of 250000" in fault.text
    assert all(read(with_lists(KINDS[name], {path: 600})).accepted for path in paths)


def test_log_entries_and_their_providers_are_a_product_unless_the_entries_can_be_merged():
    manifest = with_lists(KINDS["Telemetry"], {("accessLogging", "providers"): 300})
    named = manifest["spec"]["accessLogging"]
    assert read(manifest | {"spec": {"accessLogging": named + [{}] * 1000}}).accepted
    (fault,) = read(manifest | {"spec": {"accessLogging": named + [{"providers": [{"name": "a"}]}] * 1000}}).faults
    assert "the entries and their providers multiply" in fault.text


def test_a_version_is_translated_again_only_when_a_service_that_it_names_has_moved():
    (accepted,) = read_resources({"": json.dumps(with_lists(KINDS["VirtualService"], {})).encode()}).accepted
    first = translate(document_of(accepted.entry))
    assert translate(document_of(accepted.entry), {"other": "prod"}) is first
    moved = translate(document_of(accepted.entry), {"shop0": "prod"})
    assert [service.namespace for translation in (first, moved) for service in translation.routes] == ["", "default"]
