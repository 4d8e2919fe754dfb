"""The logins that a rejected role or policy affects."""

import pytest

from mesh.migrate.consul.bindings import unsafe_methods
from mesh.migrate.consul.items import Item


@pytest.mark.parametrize(
    ("bind_type", "bind_name", "is_unsafe"),
    [
        ("role", "Team-A", True),
        ("role", "team", False),
        ("role", "${value.team}", True),
        ("role", "team-${value.team}", True),
        ("role", "${value.a}-${value.b}-b", False),
        ("role", "ops-${value.team}", False),
        ("policy", "team-a", False),
        ("service", "${value.team}", False),
    ],
)
def test_a_method_is_unsafe_if_a_rule_can_name_the_rejected_object(bind_type, bind_name, is_unsafe):
    rule = Item("binding-rule", "1", {"AuthMethod": "sso", "BindType": bind_type, "BindName": bind_name})
    assert ("sso" in unsafe_methods([rule], [Item("role", "2", {"Name": "team-a"})])) == is_unsafe


def test_an_unreadable_object_may_have_any_name():
    rule = Item("binding-rule", "1", {"AuthMethod": "sso", "BindType": "policy", "BindName": "app"})
    assert "sso" in unsafe_methods([rule], [Item("policy", "2", {}, problem="not UTF-8")])
