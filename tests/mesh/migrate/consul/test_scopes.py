"""An import does not widen a namespace or a datacenter."""

import pytest

from mesh.migrate.consul.identities import has_merged_scopes
from mesh.migrate.consul.objects import entry_item


def test_the_exports_of_other_namespaces_are_dropped_with_a_note():
    services = [{"Name": name, "Namespace": name, "Consumers": [{"Peer": "p"}]} for name in ("shop", "default", "*")]
    item = entry_item("exported-services", {"Name": "default", "Services": services})
    assert [one["Name"] for one in item.body["Services"]] == ["default", "*"]
    assert item.note == "imported without the services of other namespaces"


@pytest.mark.parametrize(
    ("kind", "fields", "named"),
    [
        ("service-router", {"Routes": [{"Destination": {"Service": "db", "Namespace": "shop"}}]}, "namespace shop"),
        ("service-resolver", {"Failover": {"*": {"Targets": [{"Partition": "east"}]}}}, "partition east"),
        ("terminating-gateway", {"Services": [{"Name": "*", "Namespace": "*"}]}, None),
        ("service-splitter", {"Splits": [{"Namespace": "default"}], "Meta": {"Namespace": "mine"}}, None),
    ],
)
def test_an_entry_that_names_another_namespace_or_partition_is_rejected(kind, fields, named):
    problem = entry_item(kind, {"Name": "web", **fields}).problem
    assert named in problem if named else not problem


def service(*datacenters):
    return {"ServiceIdentities": [{"ServiceName": "web", "Datacenters": datacenters}]}


def templated(*datacenters, name="web"):
    policy = {"TemplateName": "builtin/service", "TemplateVariables": {"name": name}, "Datacenters": datacenters}
    return {"TemplatedPolicies": [policy]}


@pytest.mark.parametrize(
    ("own", "role", "is_merged"),
    [
        (service(), service("dc2"), True),
        (service("dc1"), service("dc2"), False),
        (service(), service(), False),
        (templated("dc2"), templated("dc1"), True),
        (templated("dc2"), templated("dc1", name="api"), False),
    ],
)
def test_duplicate_identities_are_found_if_consul_would_narrow_them(own, role, is_merged):
    assert has_merged_scopes({**own, "Roles": [{"ID": "r"}]}, {"r": role}) == is_merged
