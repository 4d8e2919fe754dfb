"""consul-k8s' custom resources as config entries."""

import random
from contextlib import suppress

import pytest
import yaml

from mesh.errors import ConfigError
from mesh.rules.definitions.config_entry import checked_config_entry
from mesh.rules.resources.consul_crds import ENTRY_KINDS, config_entry_of


def converted(kind, spec, *, name="api", namespace="shop"):
    return config_entry_of(kind, name, namespace, yaml.safe_load(spec), is_mesh_wide=namespace == "mesh-system")


def test_services_get_their_qualified_names():
    splits = """[{weight: 25}, {weight: 25, service: next}, {weight: 25, namespace: bank},
        {weight: 25, service: vm, namespace: default}]"""
    entry = checked_config_entry(converted("ServiceSplitter", f"{{splits: {splits}}}"))
    assert (entry.kind, entry.name) == ("service-splitter", "api_shop")
    assert [one.get("Service") for one in entry.body["Splits"]] == [None, "next_shop", "api_bank", "vm"]
    resolver = converted("ServiceResolver", "{failover: {'*': {targets: [{service: old, partition: default}]}}}")
    assert checked_config_entry(resolver).body["Failover"]["*"]["Targets"] == [{"Service": "old_shop"}]


def test_a_mesh_wide_namespace_uses_the_names_of_the_catalog():
    for destination, expected in (
        ("{name: my_app}", "my_app"),
        ("{name: '*'}", "*"),
        ("{name: a, namespace: b}", "a_b"),
    ):
        spec = f"{{destination: {destination}, sources: [{{name: '*', action: deny}}, {{name: web, action: allow}}]}}"
        entry = checked_config_entry(converted("ServiceIntentions", spec, namespace="mesh-system"))
        assert (entry.name, [one["Name"] for one in entry.body["Sources"]]) == (expected, ["*", "web"])


def test_the_name_of_a_user_gets_no_namespace():
    spec = "{destination: {name: db}, sources: [{name: 'user:sso/ann', action: allow}]}"
    entry = checked_config_entry(converted("ServiceIntentions", spec, namespace="shop"))
    assert (entry.name, entry.body["Sources"][0]["Name"]) == ("db_shop", "user:sso/ann")


@pytest.mark.parametrize(
    ("kind", "namespace", "spec", "message"),
    [
        ("ProxyDefaults", "shop", "{}", "affects the whole mesh"),
        ("TerminatingGateway", "default", "{}", "affects the whole mesh"),
        ("ServiceDefaults", "shop", "{Name: api_bank}", "unknown field"),
        ("ServiceDefaults", "shop", "{meta: {mesh-intentions: audit}}", "unknown field"),
        ("ServiceIntentions", "shop", "{destination: {name: api, namespace: bank}}", "only one Service"),
        ("ServiceIntentions", "default", "{destination: {name: api_bank}}", "only one Service"),
        ("ServiceIntentions", "default", "{destination: {name: '*', namespace: '*'}}", "only one Service"),
        (
            "ServiceIntentions",
            "shop",
            "{destination: {name: a}, sources: [{name: '*', namespace: b}]}",
            "all namespaces",
        ),
        ("ServiceIntentions", "shop", "{destination: {name: a}, sources: [{Name: web}]}", "write `name`"),
        ("ServiceIntentions", "shop", "{destination: {name: a}, Sources: []}", "write `sources`"),
        ("ServiceIntentions", "shop", "{destination: {name: a}, sources: {name: web}}", "wrong type"),
    ],
)
def test_a_resource_that_exceeds_its_namespace_is_rejected(kind, namespace, spec, message):
    with pytest.raises(ConfigError, match=message):
        converted(kind, spec, namespace=namespace)


def test_no_spec_names_an_entry_outside_its_namespace():
    rng = random.Random(1)
    words = ["name", "Name", "namespace", "destination", "sources", "routes", "service", "*", "api", "a_b", "shop", ""]

    def value(depth):
        match rng.randrange(4 if depth else 2):
            case 0:
                return rng.choice(words)
            case 1:
                return rng.choice((None, 1, True))
            case 2:
                return [value(depth - 1) for _ in range(rng.randrange(3))]
        return {rng.choice(words): value(depth - 1) for _ in range(rng.randrange(4))}

    for _ in range(2000):
        spec = {rng.choice(words): value(3) for _ in range(2)}
        with suppress(ConfigError):
            assert config_entry_of(rng.choice(list(ENTRY_KINDS)), "a", "shop", spec, is_mesh_wide=False)[
                "Name"
            ].endswith("_shop")


@pytest.mark.parametrize(
    ("namespace", "destination", "name"),
    [
        ("shop", "{name: '*'}", "/ns/shop/"),
        ("default", "{name: '*'}", "/ns/default/"),
        ("mesh-system", "{name: '*', namespace: shop}", "/ns/shop/"),
        ("mesh-system", "{name: '*'}", "*"),
    ],
)
def test_a_wildcard_destination_stands_for_the_whole_mesh_only_in_meshs_namespace(namespace, destination, name):
    assert converted("ServiceIntentions", f"{{destination: {destination}}}", namespace=namespace)["Name"] == name
