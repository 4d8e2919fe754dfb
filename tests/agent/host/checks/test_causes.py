"""The cause of each check, and whether a worker can repeat it. No output changes either."""

from typing import get_args

import pytest
import trio
from msgspec.structs import replace

from agent.common.definitions import check_definition, service_definition
from agent.host.checks.aliases import local_aliases
from agent.host.checks.runner import CheckRunner
from agent.host.services.local_state import LocalState
from agent.host.workloads.definition import workload_definition
from agent.system.runtime import Runtime
from mesh.health.ranks import rank_of
from mesh.model.catalog import Node, Service
from mesh.model.check import Check, CheckCause, ServiceHealth, maintenance_check
from mesh.model.command import Register
from mesh.model.host_workloads import WorkloadSpec
from mesh.subscriptions.topics import sidecar_instance
from mesh.workloads.lifecycle.health import STOPPING_OUTPUT, health_result
from mesh.workloads.lifecycle.registrations import Link
from tests.support.state.state_backend import MemoryBackend

NODE, ALIAS = Node("n1", "10.0.0.1"), "service:api-sidecar-proxy"
TTL, HTTP = {"TTL": "1h"}, {"HTTP": "http://127.0.0.1:80/", "Interval": "10s"}


async def registered(*checks, **settings):
    state = LocalState("n1", Runtime(seed=1), script_sources=("api",), **settings)
    sidecar = {"SidecarService": {"Check": {"AliasService": "api"}}}
    await state.add_service(service_definition({"Name": "api", "Port": 80, "Checks": [*checks], "Connect": sidecar}))
    return state


def mirror(state, check_id=ALIAS):
    ((_, result),) = local_aliases([state.definition(check_id)], state)
    state.update_alias(check_id, result)
    return state.check(check_id)


def rank(check):
    return rank_of(sidecar_instance(ServiceHealth(NODE, Service("api", "api"), (check,))))


@pytest.mark.parametrize(
    ("check", "is_repeatable"),
    [
        (HTTP, True),
        *[({kind: "127.0.0.1:80", "Interval": "1s"}, True) for kind in ("TCP", "UDP", "GRPC", "H2PING")],
        (TTL, False),
        ({"Args": ["true"], "Interval": "1s"}, False),
        ({"Args": ["true"], "DockerContainerID": "api", "Interval": "1s"}, False),
        ({"OSService": "api.service", "Interval": "1s"}, False),
        ({"AliasService": "api", "AliasNode": "n2"}, False),
        ({"AliasService": "missing"}, False),
        ({"AliasService": "api-sidecar-proxy"}, True),
    ],
)
@pytest.mark.parametrize("service_id", ["api", ""])
async def test_an_alias_is_repeatable_if_all_that_it_mirrors_is(check, is_repeatable, service_id):
    state = await registered(HTTP)
    await state.add_check(maintenance_check("api", ""))
    await state.add_check(check_definition({"Name": "more", "ServiceID": service_id, **check}))
    assert mirror(state).is_repeatable == is_repeatable
    await state.remove_check("more")
    assert mirror(state).is_repeatable


@pytest.mark.parametrize(
    ("kind", "calls_unhealthy", "is_repeatable"),
    [("unit", False, True), ("container", True, True), ("container", False, False)],
)
def test_a_healthcheck_that_may_state_a_role_is_not_repeatable(kind, calls_unhealthy, is_repeatable):
    spec = WorkloadSpec(service="api", kind=kind, health="passing")
    assert health_result("api", spec, Link(), calls_unhealthy=calls_unhealthy).is_repeatable == is_repeatable


@pytest.mark.parametrize("output", ["", "text", "x" * 10_000, STOPPING_OUTPUT], ids=lambda text: text[:20])
@pytest.mark.parametrize("cause", get_args(CheckCause))
async def test_only_the_cause_decides_the_rank(cause, output):
    expected = rank(Check("n1", "own", "own", cause=cause))
    for discards_output in (False, True):
        state = await registered(TTL)
        state.discards_output = discards_output
        state.update_check("service:api", status="critical", output=output, cause=cause)
        alias = mirror(state)
        assert (alias.cause, rank(alias)) == (cause, expected)


def test_a_check_without_an_agent_gets_no_cause_from_its_output():
    assert rank(Check("n1", "own", "own", output=STOPPING_OUTPUT)) == "failing"


@pytest.mark.parametrize(
    ("health", "port", "expected"),
    [("stopping", "", "stopping"), ("unreported", "unreported", "unreported"), (None, "", "port_closed"), ("", "", "")],
)
async def test_a_workloads_restart_excuses_its_port(health, port, expected):
    state = LocalState("n1", Runtime(seed=1))
    await state.add_service(workload_definition("api", WorkloadSpec(service="api", kind="unit", ports=(80,)), 15100))
    status = "passing" if health is None else "critical"
    state.update_check("workload:api", status=status, output="", cause=health or "", is_repeatable=True)
    state.update_check("workload:api:port", status="critical", output="", cause=port, is_repeatable=True)
    assert (mirror(state).cause, mirror(state).is_repeatable) == (expected, True)


async def test_an_application_cannot_pass_its_ttl_check_off_as_that_of_its_port():
    assert mirror(await registered({"CheckID": "workload:api:port", **TTL})).cause == ""


async def test_an_alias_of_a_dependency_does_not_take_over_its_cause():
    state = await registered(TTL)
    await state.add_service(service_definition({"Name": "web", "Check": {"AliasService": "api"}}))
    state.update_check("service:api", status="critical", output="", cause="stopping")
    alias = mirror(state, "service:web")
    assert rank(alias) == "failing"


@pytest.mark.parametrize(("destination", "cause"), [("api", "maintenance"), ("web", "")])
async def test_a_remote_alias_carries_only_the_maintenance_of_its_own_service(
    nursery, autojump_clock, destination, cause
):
    state, backend, other = LocalState("n1", Runtime(seed=1)), MemoryBackend(), Node("n2", "10.0.0.2")
    await nursery.start(CheckRunner(state, backend, Runtime(seed=1), node_name="n1").run)
    proxy = {"DestinationServiceName": destination, "DestinationServiceID": destination}
    check = {"CheckID": "far", "AliasNode": "n2", "AliasService": "api"}
    body = {"Name": "proxy", "Kind": "connect-proxy", "Port": 21000, "Proxy": proxy, "Check": check}
    await state.add_service(service_definition(body))
    for remote, expected in (("stopping", ""), ("maintenance", cause)):
        failing = Check("n2", "own", "own", service_id="api", cause=remote)
        await backend.apply(Register(other, Service("api", "api"), (failing,)))
        await trio.sleep(1)
        alias = state.check("far")
        assert (alias.status, alias.cause) == ("critical", expected)


async def test_a_stored_result_keeps_its_cause_through_a_restart_and_a_new_registration(tmp_path):
    state = await registered(TTL, data_dir=tmp_path)
    runner = CheckRunner(state, MemoryBackend(), Runtime(seed=1), node_name="n1")
    await runner.heartbeat("service:api", status="critical", output="", cause="starting", is_repeatable=True)
    restarted = LocalState("n1", Runtime(seed=1), data_dir=tmp_path)
    await restarted.restore()
    await restarted.add_service(service_definition({"Name": "api", "Port": 80, "Check": TTL}))
    assert restarted.check("service:api") == state.check("service:api")


@pytest.mark.parametrize(("listed", "cause"), [("stopping", "stopping"), (None, "")])
async def test_a_restarted_agent_takes_over_the_causes_in_the_catalog(listed, cause):
    state = LocalState("n1", Runtime(seed=1))
    body = {"Name": "api", "Port": 80, "Connect": {"SidecarService": {"Check": {"AliasService": "api"}}}}
    await state.add_service(service_definition(body), source="config")
    state.adopt_results([replace(state.check(ALIAS), output="listed", cause=listed)])
    assert (state.check(ALIAS).output, state.check(ALIAS).cause) == ("listed", cause)
