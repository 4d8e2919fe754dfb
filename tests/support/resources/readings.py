"""The requests that an application may see in place of the one of a policy test. Each must be allowed."""

from dataclasses import replace

from mesh.http.readings import other_readings
from tests.support.sidecars.policy_cases import Case


def readings_of(case: Case) -> list[Case]:
    """Return the case, and a copy for each other reading of its path."""
    return [case, *(replace(case, target=head.path.decode()) for head in other_readings(case.head))]
