"""A stored discovery chain above the limit can stay and shrink, but not grow."""

import pytest

from mesh.errors import ConfigError
from mesh.model.config_entry import ConfigEntry
from mesh.traffic.expansion import DESTINATIONS_MAX, check_chain_sizes
from mesh.traffic.graph import by_name, compile_graph


def entries(routes, datacenters):
    return by_name(
        (
            ConfigEntry("service-router", "a", body={"Routes": [{"Destination": {"Service": "b"}}] * routes}),
            ConfigEntry("service-resolver", "b", body={"Redirect": {"Service": "C"}}),
            ConfigEntry("service-resolver", "c", body={"Failover": {"*": {"Datacenters": ["dc"] * datacenters}}}),
        )
    )


def test_a_stored_chain_above_the_limit_can_shrink_but_not_grow():
    stored = entries(1000, 9)
    check_chain_sizes([("service-router", "a")], stored, entries(1000, 9))
    check_chain_sizes([("service-router", "a")], stored, entries(900, 9))
    with pytest.raises(ConfigError, match=f'"a" would have 11001 destinations, .* limit of {DESTINATIONS_MAX}'):
        check_chain_sizes([("service-resolver", "c")], stored, entries(1000, 10))


def test_a_cycle_is_left_to_the_compiler_to_reject():
    circle = by_name(
        ConfigEntry("service-splitter", one, body={"Splits": [{"Service": to}]}) for one, to in ("ab", "ba")
    )
    check_chain_sizes(circle, {}, circle)
    with pytest.raises(ConfigError, match="circular"):
        compile_graph("a", circle, datacenter="dc1")
