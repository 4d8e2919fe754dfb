"""The reasons that `mesh explain` gives for a decision."""

import pytest

from agent.interfaces.analysis.decision_text import decision_reason
from mesh.authz.verdict import Verdict
from mesh.model.intention import IMPLIED_KEY, Intention


@pytest.mark.parametrize("outcome", ["allow", "deny", "allow by policy default/reads", "deny by policy default/writes"])
def test_only_a_neighbours_permitted_call_is_limited_to_its_host(outcome):
    neighbour = Intention(source="web", destination="api", action="allow", meta={IMPLIED_KEY: "true"})
    verdict = Verdict(outcome.startswith("allow"), f"web=>api {outcome}")
    assert ("but only within" in decision_reason(verdict, "web", "api", [neighbour])) == verdict.allowed
