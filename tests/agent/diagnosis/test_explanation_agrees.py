"""`mesh explain` predicts what real proxies do, and their tap records explain it, for random rules and requests.

EXPLAIN_SEEDS=FIRST:END runs other seeds, such as `0:500`.
"""

import json
import os
import random
import re
from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

import pytest

from agent.common.rpc.calls import EdgesGathered
from agent.diagnosis.explain.explanation import (
    Destination,
    ExplainedRequest,
    Explanation,
    ForwardedRequest,
    Instance,
    explain,
)
from mesh.model.command import EntriesApply
from mesh.proxy.telemetry.tap import TapRecord
from tests.agent.dataplane.detecting_scene import AUTO, HTTP_POLICIES
from tests.agent.diagnosis.entrances import ENTRANCES, Entrances, Way, entrances
from tests.support.sidecars.both_settings import in_both_settings
from tests.support.sidecars.manifest_mesh import CLOSE, ManifestMesh, Response, manifest_mesh
from tests.support.sidecars.random_configs import (
    SITE,
    RandomConfig,
    Request,
    accepted_config,
    add_services,
    random_request,
)

pytestmark = pytest.mark.slow

DEFAULT_SEEDS = "0:20"
SEEDS = range(*map(int, os.environ.get("EXPLAIN_SEEDS", DEFAULT_SEEDS).split(":")))
REQUESTS = 12  # for each configuration
PREVIEWS = 2  # of those, also explained with the configuration only proposed
ATTEMPTS_MAX = 200  # to see every predicted outcome of a request
# Sidecars add these to all requests, so explanations leave them out.
ADDED = re.compile(r"host|content-length|x-request-id|traceparent|x-forwarded-.*|x-envoy-(?!original-).*")
PERMISSION = re.compile(r"permission \d+")
BY_POLICY = re.compile("AuthorizationPolicy|ALLOW policies")
COVERED = (
    "forwarded", "split", "subset", "other service", "failover", "path rewrite", "host rewrite", "header edit",
    "redirect", "direct response", "abort", "preflight", "no route", "no instances", "skipped rule", "tcp",
    "denied by intention", "denied by policy", "denied at some instances", "audit", "closed", "service-router",
    "service-splitter", "service-resolver", "VirtualService", "DestinationRule", "HTTPRoute", "GRPCRoute", "Canary",
    "named port",
)  # fmt: skip
REPEATS = 3  # of a request whose explanation has several outcomes
AT_ENTRANCES = (
    *ENTRANCES, "subset", "redirect", "denied by header", "alias denied by the caller", "denied at a gateway",
    "denied behind a gateway", "allowed behind a gateway",
)  # fmt: skip
RELAYED = {"tcp", "closed"}  # rare under the protocol `auto`, because all requests are HTTP


class Outcome(NamedTuple):
    """The caller's status, and the request at the application if one received it."""

    status: int
    app: str = ""
    path: str = ""
    host: str = ""
    headers: tuple[tuple[str, str], ...] = ()


async def no_reports(_service: str) -> EdgesGathered:
    return EdgesGathered((), (), ())


async def explained(mesh: ManifestMesh, request: Request, proposed=()) -> Explanation:
    service, _, port = request.to.partition(":")
    headers = tuple(request.headers.items())
    asked = ExplainedRequest(request.caller, service, request.method, request.path, headers, port)
    return await explain(mesh.backend, asked, proposed, datacenter="dc1", default_allow=True, gather=no_reports)


def serving(destination: Destination) -> list[Instance]:
    """Return the instances that get traffic. All instances are healthy, so they are those of the best priority."""
    best = min((one.priority for one in destination.instances), default=0)
    return [one for one in destination.instances if one.priority == best]


def own_headers(headers: dict[str, str]) -> tuple[tuple[str, str], ...]:
    return tuple(sorted(pair for pair in headers.items() if not ADDED.fullmatch(pair[0])))


def predicted(found: Explanation, request: Request) -> Iterator[Outcome]:
    yield from (Outcome(one.status) for one in found.responses)
    if not found.responses and not found.destinations:
        yield Outcome(CLOSE)
    for destination in found.destinations:
        sent = destination.request
        if not destination.instances:
            yield Outcome(503 if sent else CLOSE)
        for one in serving(destination):
            if one.status != 200:
                yield Outcome(one.status if sent or one.protocol in ("http", "auto") else CLOSE)
                continue
            app = one.instance.removeprefix("host/").removesuffix("-sidecar-proxy")
            app += "-admin" if "admin" in destination.target else ""
            got = sent or ForwardedRequest(request.path, request.headers["host"], request.headers)
            yield Outcome(200, app, one.path or got.path, got.host, own_headers(got.headers))


def observed(response: Response) -> Outcome:
    if not response.received:
        return Outcome(response.status)
    (got,) = response.received
    return Outcome(response.status, got.app, got.path, got.headers["host"], own_headers(got.headers))


def check_response(found: Explanation, response: Response, marks: dict[str, str]) -> None:
    """Check the rule that set `x-rule`, and the headers and body of a response from the caller's sidecar."""
    if mark := response.headers.get("x-rule"):
        assert found.rule.startswith(marks[mark])
    for local in found.responses:
        if local.status == response.status and not response.received:
            assert local.body == response.body
            assert local.headers.items() <= response.headers.items()
            assert local.headers.get("location") == response.headers.get("location")


def rule_names(manifests) -> dict[str, str]:
    """Return, by mark, the name of the rule that sets it."""
    names = {}
    for one in manifests:
        spec = one.get("spec", one)
        for index, rule in enumerate(spec.get("Routes") or spec.get("http") or spec.get("rules") or ()):
            for mark in re.findall(r'"x-rule"(?:, "value")?: "(m\d+)"', json.dumps(rule)):
                owner = one["metadata"]["name"] if "metadata" in one else one["Name"]
                names[mark] = rule.get("name") or f"{owner}-{index}"
    return names


def features(found: Explanation, request: Request, seen: set[Outcome]) -> Iterator[str]:
    """Name the kinds of outcome that a request had."""
    statuses, arrived = {one.status for one in seen}, [one for one in seen if one.app]
    sent = [one.request for one in found.destinations if one.request and one.instances]
    local = {one.status: one for one in found.responses}
    is_denied = 403 in statuses
    cases = {
        "forwarded": arrived,
        "split": len(found.destinations) > 1,
        "subset": any(one.target.startswith("v") and one.instances for one in found.destinations),
        "other service": any(not one.app.startswith(request.to[:3]) for one in arrived),
        "failover": any(one.priority for destination in found.destinations for one in serving(destination)),
        "path rewrite": arrived and any("x-envoy-original-path" in one.headers for one in sent),
        "host rewrite": any(one.host == "inner" for one in arrived),
        "header edit": any(dict(one.headers).get("x-user") != request.headers.get("x-user") for one in arrived),
        "redirect": any("location" in one.headers for one in local.values()),
        "direct response": any(one.body.startswith("m") for one in local.values()),
        "abort": 502 in local,
        "preflight": any("access-control-allow-methods" in one.headers for one in local.values()),
        "no route": 404 in local,
        "no instances": any(not one.instances for one in found.destinations),
        "skipped rule": found.passed and found.rule,
        "tcp": arrived and found.protocol == "tcp",
        "denied by intention": is_denied and "intention" in found.admission.reason,
        "denied by policy": is_denied and "olic" in found.admission.by,
        "denied at some instances": is_denied and arrived,
        "audit": arrived and "audit mode" in found.admission.by,
        "named port": any(one.app.endswith("-admin") for one in arrived),
        "closed": CLOSE in statuses,
    }
    yield from (name for name, is_reached in cases.items() if is_reached)
    yield from {source.split()[0] for source in found.said_by}


async def check_request(mesh: ManifestMesh, request: Request, found: Explanation, marks) -> set[Outcome]:
    """Send a request until it has had every predicted outcome, and return these. It must have no other."""
    expected, seen = set(predicted(found, request)), set()
    for attempt in range(ATTEMPTS_MAX):
        response = await mesh.request(
            request.path, request.headers, method=request.method, to=request.to, caller=request.caller
        )
        seen.add(observed(response))
        assert seen <= expected
        check_response(found, response, marks)
        if seen == expected and (attempt or not found.destinations):
            break
    assert seen == expected
    assert all(all(one.why) for one in found.passed), "each skipped rule has a reason for each of its matches"
    if found.destinations and all(one.instances for one in found.destinations):
        denied = {one.status for one in seen if not one.app} - {one.status for one in found.responses}
        summary = found.admission.status
        assert (CLOSE if summary == 403 and found.protocol == "tcp" else summary) in (denied or {200})
    return seen


async def check_seed(seed: int, reached: Counter[str]) -> None:
    rng = random.Random(seed)
    async with manifest_mesh() as mesh:
        await add_services(mesh)
        manifests, entries = await accepted_config(mesh, rng)
        requests = [random_request(rng) for _ in range(REQUESTS)]
        previews = [await explained(mesh, request, entries) for request in requests[:PREVIEWS]]
        await mesh.apply(*manifests)
        marks = rule_names(manifests)
        for number, request in enumerate(requests):
            found = await explained(mesh, request)
            try:
                assert number >= PREVIEWS or previews[number] == found
                reached.update(features(found, request, await check_request(mesh, request, found, marks)))
            except AssertionError as error:
                error.add_note("\n".join((f"EXPLAIN_SEEDS={seed}:{seed + 1}", str(request), str(found))))
                error.add_note("\n".join(map(json.dumps, manifests)))
                raise


@pytest.mark.extended
@in_both_settings("protocol")
async def test_sidecars_do_what_explain_predicts(autojump_clock, is_default):
    reached: Counter[str] = Counter()
    for seed in SEEDS:
        await check_seed(seed, reached)
    if len(SEEDS) >= 100 or "EXPLAIN_SEEDS" not in os.environ:
        covered = set(COVERED) - (RELAYED if is_default else set())
        assert {name: reached[name] for name in covered if reached[name] < 2} == {}


@pytest.mark.parametrize("policies", [(), (HTTP_POLICIES["DENY"],)], ids=["nothing reads paths", "a policy does"])
async def test_explain_predicts_the_paths_of_the_protocol_auto(autojump_clock, policies):
    async with manifest_mesh() as mesh:
        await mesh.add("api")
        await mesh.add("web", calls=("api",))
        await mesh.apply(AUTO, *policies)
        for path in ("/100%", "/../a", "/a/./%7eb?c", "/a/../admin"):
            request = Request("web", "api", "GET", path, {"host": "api"})
            (outcome,) = predicted(await explained(mesh, request), request)
            assert outcome == observed(await mesh.request(path))
            assert (outcome.path == path) == (not policies)


def predicted_results(found: dict) -> set[tuple[int, str]]:
    """Return the statuses that an explanation from the API permits, each with the instance that sends it."""
    is_relayed = found["Protocol"] == "tcp" and not found["IsGateway"]
    if found["DeniedByCaller"]:
        return {(CLOSE if found["ClosedByCaller"] else found["Status"], "")}
    results = {(one["Status"], "") for one in found["Responses"]}
    for destination in found["Destinations"]:
        is_http = destination["Request"] is not None
        results |= set() if destination["Instances"] else {(503 if is_http else CLOSE, "")}
        for one in destination["Instances"]:
            if one["Status"] == 200:
                results.add((200, one["Instance"].partition("/")[2].removesuffix("-sidecar-proxy")))
            else:
                results.add((one["Status"] if is_http or one["Protocol"] != "tcp" else CLOSE, ""))
    return results or {(CLOSE if is_relayed else found["Status"], "")}


def check_records(records: list[TapRecord], status: int, instance: str, found: dict) -> None:
    """Check the explanation of a real request against its result, and its rule against the prediction."""
    denials = [one for one in records if one.verdict == "denied"]
    if status == 403 or instance:
        assert bool(denials) == (status == 403)
    assert not denials or status in (403, 503, CLOSE)  # a TCP listener can only close the connection
    assert all(one.reason for one in records if one.verdict)
    inbound = [one for one in records if one.direction == "inbound"]
    outbound = [one for one in records if one.direction == "outbound"]
    assert outbound or status == CLOSE
    if instance:
        assert {one.destination for one in records} == {instance.partition("-")[0]}
        assert inbound[-1].verdict in ("allowed", "audited")
    for one in (one for one in outbound if one.method):
        assert one.status == status
        assert one.route == found["Rule"] or one.verdict == "denied"
    if denials and len(predicted_results(found)) == 1 and len(found["Destinations"]) == 1:
        reasons = denials[-1].reason, found["Reason"]
        if not any(BY_POLICY.search(reason) for reason in reasons):  # a policy may select only some instances
            assert PERMISSION.findall(reasons[0]) == PERMISSION.findall(reasons[1])


async def check_entrance(mesh: Entrances, entrance: str, way: Way, request: Request, reached: Counter[str]) -> None:
    headers = request.headers | ({"host": SITE} if way.host == SITE else {})
    found = await mesh.explain(way, request.method, headers)
    if entrance == "gateway" and not found["Url"]:  # no route has that backend
        assert found["IsGateway"]
        return
    path = found["Url"].removeprefix(f"http://{way.host}") if found["Url"] else request.path
    expected = predicted_results(found)
    for _ in range(REPEATS if len(expected) > 1 else 1):
        status, instance, records = await mesh.send(way, request.method, path, headers)
        try:
            assert (status, instance) in expected
            assert not (found["Allowed"] and status == 403)
            assert found["Allowed"] or not instance or "other instances allow it" in found["Reason"]
            check_records(records, status, instance, found)
        except AssertionError as error:
            error.add_note("\n".join(map(str, (entrance, way, request.method, headers, status, found, *records))))
            raise
        denied_at = {one.service for one in records if one.verdict == "denied"}
        cases = {
            "subset": instance and any(one.target.startswith("v") for one in records),
            "redirect": status in (301, 302, 308),
            "denied by header": denied_at
            and (await mesh.explain(way, request.method, {"host": headers["host"]}))["Allowed"],
            "alias denied by the caller": entrance == "alias" and denied_at == {"front"},
            "denied at a gateway": "edge" in denied_at,
            "denied behind a gateway": found["Url"] and denied_at - {"edge"},
            "allowed behind a gateway": found["Url"] and instance,
        }
        reached.update(("requests", entrance, *(name for name, is_reached in cases.items() if is_reached)))


@pytest.mark.extended
@pytest.mark.sources  # `entrances` replaces `original_destination`
async def test_explanations_agree_with_the_callers_status_at_every_entrance(autojump_clock):
    reached: Counter[str] = Counter()
    for seed in SEEDS:
        rng = random.Random(seed)
        async with entrances() as mesh:
            manifests, entries = await accepted_config(mesh.host, rng, RandomConfig.with_entrances)
            await mesh.host.backend.apply(EntriesApply(written=tuple(entries)))
            await mesh.host.update_workers()
            for entrance in ENTRANCES * 2:
                request = random_request(rng)
                try:
                    await check_entrance(mesh, entrance, await mesh.way(entrance, request, rng), request, reached)
                except AssertionError as error:
                    error.add_note("\n".join((f"EXPLAIN_SEEDS={seed}:{seed + 1}", *map(json.dumps, manifests))))
                    raise
    print(dict(reached))
    if len(SEEDS) >= 100 or "EXPLAIN_SEEDS" not in os.environ:
        assert [name for name in AT_ENTRANCES if not reached[name]] == []
