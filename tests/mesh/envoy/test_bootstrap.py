"""The bootstrap's settings. tests/envoy/test_connect.py runs it in a real Envoy."""

import re

import pytest

from mesh.envoy.bootstrap import AgentAddress, BootstrapArguments, bootstrap
from mesh.errors import InvalidRequest

DOMAIN = "11111111-2222-3333-4444-555555555555"


def made(environment=None, **config):
    agent = AgentAddress(path="alloc/tmp/consul_grpc.sock")
    arguments = BootstrapArguments("web-proxy", "web", agent, token="secret", environment=environment or {})
    assert "secret" not in repr(arguments)
    return bootstrap(arguments, config)


def tags_in(metric):
    """Return the metric's name without its tags, and the tags, as Envoy extracts them."""
    rules = [one for one in made()["stats_config"]["stats_tags"] if "regex" in one]
    found = {one["tag_name"]: match for one in rules if (match := re.search(one["regex"], metric))}
    [removed] = {match[1] for match in found.values()}
    return metric.replace(removed, ""), {name.partition(".")[2]: match[2] for name, match in found.items() if match[2]}


@pytest.mark.parametrize("subset", ["", "v2."])
def test_the_parts_of_a_clusters_name_become_tags(subset):
    assert tags_in(f"cluster.{subset}api.default.dc1.internal.{DOMAIN}.consul.upstream_rq_total") == (
        "cluster.upstream_rq_total",
        {
            **({"destination.service_subset": "v2"} if subset else {}),
            "destination.service": "api",
            "destination.namespace": "default",
            "destination.datacenter": "dc1",
            "destination.routing_type": "internal",
            "destination.trust_domain": DOMAIN,
            "destination.target": f"{subset}api.default.dc1",
            "destination.full_target": f"{subset}api.default.dc1.internal.{DOMAIN}",
        },
    )


def test_the_parts_of_an_upstreams_prefix_become_tags():
    _, tags = tags_in("http.upstream.api.default.default.dc2.downstream_rq_total")
    assert (tags["upstream.service"], tags["upstream.datacenter"]) == ("api", "dc2")


def test_a_given_tag_replaces_the_default_of_that_name():
    tags = made(envoy_stats_tags=["local_cluster=shop", "canary", "consul.upstream.service=x=y"])["stats_config"]
    by_name = {one["tag_name"]: one.get("fixed_value") for one in tags["stats_tags"]}
    assert len(by_name) == len(tags["stats_tags"])  # Envoy rejects a name that occurs twice
    assert [by_name[name] for name in ("local_cluster", "canary", "consul.upstream.service")] == ["shop", "1", "x=y"]


@pytest.mark.parametrize("url", ["udp://10.0.0.1:8125", "$SINK", "udp://${HOST_IP}:8125"])
def test_a_sinks_address_may_come_from_the_environment(url):
    [sink] = made({"SINK": "udp://10.0.0.1:8125", "HOST_IP": "10.0.0.1"}, envoy_dogstatsd_url=url)["stats_sinks"]
    assert sink["typed_config"]["address"] == {"socket_address": {"address": "10.0.0.1", "port_value": 8125}}


def test_extra_clusters_follow_the_agents_whose_relative_socket_stays_relative():
    agent, *extra = made(envoy_extra_static_clusters_json='{"name": "a"}, {"name": "b"}')["static_resources"][
        "clusters"
    ]
    [endpoint] = agent["load_assignment"]["endpoints"][0]["lb_endpoints"]
    assert endpoint["endpoint"]["address"] == {"pipe": {"path": "alloc/tmp/consul_grpc.sock"}}
    assert extra == [{"name": "a"}, {"name": "b"}]


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("envoy_bootstrap_json_tpl", "{}"),
        ("envoy_extra_static_clusters_json", "{"),
        ("envoy_extra_static_listeners_json", "[{}]"),
        ("envoy_extra_stats_sinks_json", {"name": "sink"}),
        ("envoy_tracing_json", "{}, {}"),
        ("envoy_stats_config_json", '{"a":' * 100_000),
        ("envoy_prometheus_bind_addr", "9102"),
        ("envoy_prometheus_bind_addr", "localhost:9102"),
        ("envoy_stats_bind_addr", "0.0.0.0:65536"),
        ("envoy_statsd_url", "tcp://10.0.0.1:8125"),
        ("envoy_statsd_url", "$UNSET"),
        ("envoy_stats_tags", [1]),
        ("envoy_stats_tags", ["=nameless"]),
        ("envoy_stats_flush_interval", "soon"),
        ("envoy_stats_flush_interval", "1h"),
    ],
    ids=lambda value: str(value)[:32],
)
def test_an_invalid_value_is_rejected_with_its_key(key, value):
    with pytest.raises(InvalidRequest, match=f"^{key} "):
        made(**{key: value})
