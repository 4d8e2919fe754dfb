"""A restriction is rejected by name while an agent would ignore it."""

import pytest

from mesh.agent_levels import PREVIOUS, OlderAgents
from mesh.errors import Refused
from mesh.model.config.config_entry import ConfigEntry
from mesh.proxyconfig.restrictions import require_enforced

RESTRICTIONS = {"proxy-defaults": ("Config.max_request_body_bytes",), "mesh": ("TLS.Incoming.TLSMinVersion=TLSv1_3",)}
LIMIT = ConfigEntry("proxy-defaults", "global", {"Config": {"max_request_body_bytes": 100}})
CLIENT = OlderAgents(name="c1")


def test_a_new_restriction_is_rejected_with_the_agents_that_would_ignore_it():
    older = [OlderAgents(name="a", count=3), OlderAgents(datacenter="dc2")]
    with pytest.raises(Refused) as rejection:
        require_enforced([LIMIT], older, RESTRICTIONS)
    assert str(rejection.value) == (
        f"proxy-defaults global: agents of {PREVIOUS.name} would ignore Config.max_request_body_bytes; upgrade a and 2 "
        "more (or `mesh force-leave` one that is permanently down) and the agents of the datacenter dc2, then try again"
    )


@pytest.mark.parametrize(
    ("entry", "older", "is_rejected"),
    [
        (LIMIT, [], False),
        (ConfigEntry("proxy-defaults", "global", {"Config": {"max_request_body_bytes": 0}}), [CLIENT], False),
        (ConfigEntry("mesh", "mesh", {"TLS": {"Incoming": {"TLSMinVersion": "TLSv1_2"}}}), [CLIENT], False),
        (ConfigEntry("mesh", "mesh", {"TLS": {"Incoming": {"TLSMinVersion": "TLSv1_3"}}}), [CLIENT], True),
    ],
)
def test_only_a_restricting_value_beside_an_older_agent_is_rejected(entry, older, is_rejected):
    try:
        require_enforced([entry], older, RESTRICTIONS)
    except Refused:
        assert is_rejected
    else:
        assert not is_rejected
