"""A caller tries an instance of unknown health only if that instance's sidecar can decide on the call."""

import pytest
from msgspec.structs import replace

from mesh.envoy.endpoints import load_assignment
from mesh.model.catalog import Node, Proxy, Service
from mesh.model.check import SERF_HEALTH_ID, Check, ServiceHealth
from mesh.model.envoy_rules import ENVOY_RULES_KEY
from mesh.model.prepared_query import ServiceQuery
from mesh.proxy.health.confirmation import CHECKS_PASS, condition_for, metadata_digest, tag_digest
from mesh.proxyconfig.render import render
from mesh.proxyconfig.upstreams import UpstreamInputs
from mesh.rules.resources.names import instance_filter
from mesh.rules.traffic.chain import Chain, ChainTarget, Instances
from mesh.rules.traffic.neutral import TargetPolicy
from mesh.rules.traffic.policy import LoadBalancing
from mesh.subscriptions.topics import sidecar_instance
from tests.agent.host.sidecars.sidecar_inputs import HOST, PROXY, facts

SILENT = Check("", SERF_HEALTH_ID, "Serf Health Status", "critical")
PASSING = Check("", "alias", "alias", "passing", cause="", is_repeatable=True)
FAILING, BY_TTL = replace(PASSING, status="critical"), replace(PASSING, is_repeatable=False)
IN_MAINTENANCE = replace(FAILING, cause="maintenance")
WITHOUT_AGENT = Check("", "alias", "alias", "passing")
ALL = Instances("api")


def row(*checks, node="n1", config=None, **fields):
    proxy = Proxy("api", "api", local_service_port=8080, config=config or {})
    service = Service("api-sidecar-proxy", "api-sidecar-proxy", "connect-proxy", port=21000, proxy=proxy, **fields)
    return sidecar_instance(ServiceHealth(Node(node, "10.0.0.1"), service, checks))


def target(*rows, group=ALL, is_cut_off=False, protocol="auto", calls_as=None, policy=None):
    chain = Chain("api", protocol, ChainTarget("api", (group,)), policies={"api": policy or TargetPolicy()})
    upstream = replace(PROXY.proxy.upstreams[0], config={"protocol": calls_as} if calls_as else {})
    inputs = facts(
        host=replace(HOST, node="own", is_cut_off=is_cut_off),
        service=replace(PROXY, proxy=replace(PROXY.proxy, upstreams=(upstream,))),
        upstreams={"api": UpstreamInputs(chain, {"api": rows})},
    )
    return render(inputs).config.outbound[0].target


def only_endpoint(one, **options):
    (endpoint,) = target(one, **options).endpoints
    return endpoint


@pytest.mark.parametrize(
    ("instance", "rank", "condition"),
    [
        (row(SILENT, PASSING), "last_resort", CHECKS_PASS),
        (row(SILENT, FAILING), "last_resort", CHECKS_PASS),  # it may have been promoted since
        (row(SILENT, BY_TTL), "failing", CHECKS_PASS),
        (row(SILENT, PASSING, replace(BY_TTL, check_id="disk")), "failing", CHECKS_PASS),
        (row(SILENT, IN_MAINTENANCE), "withdrawn", CHECKS_PASS),
        (row(SILENT, PASSING, meta={ENVOY_RULES_KEY: "digest"}), "failing", ""),
        (row(SILENT, PASSING, config={"protocol": "tcp"}), "failing", ""),
        (row(SILENT), "last_resort", ""),
        (row(SILENT, WITHOUT_AGENT), "last_resort", ""),
        (row(SILENT, replace(WITHOUT_AGENT, status="critical")), "failing", ""),
    ],
)
def test_a_silent_instance_gets_calls_only_if_its_sidecar_follows_its_checks(instance, rank, condition):
    endpoint = only_endpoint(instance)
    assert (endpoint.rank, endpoint.condition, endpoint.is_guess) == (rank, condition, rank == "last_resort")


def test_requests_that_a_sidecar_relays_have_no_standby():
    instance = row(SILENT, PASSING)
    assert only_endpoint(instance, protocol="tcp").condition == CHECKS_PASS
    relayed = only_endpoint(instance, protocol="tcp", calls_as="http")
    assert (relayed.rank, relayed.condition) == ("failing", "")


def query(**criteria):
    return Instances("api", query=ServiceQuery("api", **criteria))


def labels(**pairs):
    return Instances("api", instance_filter("api", pairs))


@pytest.mark.parametrize(
    ("group", "required", "forbidden"),
    [
        (Instances("api", '"primary" in Service.Tags'), [tag_digest("primary")], []),
        (Instances("api", 'Service.Tags not contains "replica"'), [], [tag_digest("replica")]),
        (Instances("api", "Service.Meta.mode == rw"), [metadata_digest("mode", "rw")], []),
        (Instances("api", "Service.Meta.mode != ro"), [metadata_digest("mode", "rw")], []),
        (Instances("api", "Service.Meta.role != replica"), [], [metadata_digest("role", "replica")]),
        (labels(mode="rw"), [metadata_digest("mode", "rw")], [tag_digest("mode=rw")]),
        (query(tags=("Primary", "!replica")), [tag_digest("primary")], [tag_digest("replica")]),
        (query(service_meta={"mode": "rw"}), [metadata_digest("mode", "rw")], []),
        (labels(version="v1"), [], []),
        (labels(app="api", version="v1"), [], []),
        (Instances("api", "Service.Meta.version == v1 and Node.Node == n1"), [], []),
        (query(), [], []),
    ],
)
def test_an_instance_that_a_role_has_selected_is_no_standby(group, required, forbidden):
    fields = {"tags": ("primary",), "meta": {"mode": "rw", "version": "v1", "app": "api"}}
    assert only_endpoint(row(PASSING, **fields), group=group).condition == condition_for(required, forbidden)
    silent = only_endpoint(row(SILENT, PASSING, **fields), group=group)
    assert silent.rank == ("failing" if required or forbidden else "last_resort")


@pytest.mark.parametrize("group", [Instances("api", only_passing=True), query(ignore_check_ids=("disk",))])
def test_a_selection_that_reads_checks_differently_has_no_standby(group):
    assert only_endpoint(row(SILENT, PASSING), group=group).rank == "failing"


def test_without_a_server_only_a_sidecar_that_decides_gets_calls_after_a_failure():
    failing = [
        row(FAILING),
        row(replace(FAILING, is_repeatable=False), node="n2"),
        row(FAILING, node="envoy", meta={ENVOY_RULES_KEY: "digest"}),
        row(replace(WITHOUT_AGENT, status="critical"), node="external"),
        row(IN_MAINTENANCE, node="n3"),
        row(FAILING, node="own"),
    ]
    for others, rank in (([], "last_resort"), ([row(PASSING, node="n4")], "doubtful")):
        rendered = target(*failing, *others, is_cut_off=True)
        guesses = [(one.id[:2], one.rank, one.condition) for one in rendered.endpoints if one.is_guess]
        assert guesses == [("n1", rank, CHECKS_PASS), ("n2", rank, CHECKS_PASS)]
        assert rendered.is_outdated


def test_a_panic_threshold_keeps_its_meaning_without_a_server():
    policy = TargetPolicy(load_balancing=LoadBalancing(panic_threshold=50.0))
    rendered = target(row(FAILING), is_cut_off=True, policy=policy)
    assert (rendered.is_outdated, rendered.endpoints[0].rank) == (False, "failing")


@pytest.mark.parametrize(
    ("instance", "is_cut_off", "status"),
    [
        (row(PASSING), True, "HEALTHY"),
        (row(replace(FAILING, cause="terminating"), meta={"external-source": "kubernetes"}), False, "HEALTHY"),
        (row(SILENT, PASSING), False, "UNHEALTHY"),
        (row(FAILING), True, "UNHEALTHY"),
    ],
)
def test_envoy_gets_no_standby(instance, is_cut_off, status):
    rendered = target(instance, is_cut_off=is_cut_off)
    assignment = load_assignment("api", rendered.endpoints, rendered.load_balancing, "", None, False)
    assert assignment["endpoints"][0]["lb_endpoints"][0]["health_status"] == status
