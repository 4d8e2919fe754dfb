"""The containers that Mesh starts after Compose has given up on them."""

import pytest

from mesh.workloads.compose_dependents import has_ready_dependencies, is_left_behind, met_conditions, restarts_with

LABEL = "com.docker.compose.depends_on"
HEALTHY, STARTING = ("running", "healthy", 0), ("running", "starting", 0)


@pytest.mark.parametrize(
    ("depends_on", "created_at", "expected"),
    [("db", 990, True), ("db", 500, False), ("db", 2001, False), ("", 990, False)],
)
def test_only_a_dependent_container_from_the_time_of_the_deferral_is_left_behind(depends_on, created_at, expected):
    assert is_left_behind({LABEL: depends_on}, created_at, [(1000, 2000)]) is expected


@pytest.mark.parametrize(
    ("depends_on", "replicas", "expected"),
    [
        ("db:service_healthy:false", [HEALTHY], True),
        ("db:service_healthy:false", [HEALTHY, STARTING], False),
        ("db:service_healthy:false", [("exited", "healthy", 0)], False),
        ("db:service_started:true", [STARTING], True),
        ("db:service_started:true,cache:service_started:true", [HEALTHY], False),
        ("db:service_completed_successfully", [("exited", "", 0)], True),
        ("db:service_completed_successfully", [("exited", "", 1)], False),
        ("db:service_completed_successfully", [("created", "", 0)], False),
        ("db", [HEALTHY], False),
    ],
)
def test_every_replica_has_to_meet_the_condition(depends_on, replicas, expected):
    project = [({"com.docker.compose.service": "db"}, met_conditions(*state)) for state in replicas]
    assert has_ready_dependencies({LABEL: depends_on}, project) is expected


def test_only_a_dependency_with_restart_true_in_the_same_project_restarts_a_container():
    def labels(**values):
        return {f"com.docker.compose.{key}": value for key, value in values.items()}

    web = labels(project="shop", depends_on="db:service_healthy:true,cache:service_started:false")
    others = labels(project="shop", service="db"), labels(project="shop", service="cache"), labels(service="db")
    assert [restarts_with(web, other) for other in others] == [True, False, False]
