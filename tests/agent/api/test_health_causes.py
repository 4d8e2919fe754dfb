"""/v1/mesh/health names a cause that lies in a service's routing."""

import json

import msgspec

from agent.api.observability.health import StatesApi
from agent.api.service_mesh.discovery_chain import DiscoveryChainApi
from agent.common.http.messages import ApiRequest, json_response
from agent.common.http.params import Params
from agent.common.rpc.calls import StatusResponse
from agent.diagnosis.health import Overview, Registered
from agent.diagnosis.traffic_metrics import EdgeRow, ServiceRow, Traffic
from mesh.acl.authorizer import ALLOW_ALL
from tests.agent.api.registrations import register, sidecar
from tests.support.state.api_server import no_journal


def returning(value):
    async def read(*_arguments):
        return value

    return read


async def test_an_empty_subset_is_the_reason_of_failed_calls(api):
    await register(api, "n1", service=sidecar("api") | {"Meta": {"version": "v1"}})
    canary = {"apiVersion": "mesh/v1", "kind": "Canary", "metadata": {"name": "api"}}
    spec = {"host": "api", "from": "v1", "to": "v2", "percent": 50}
    (await api.put("/v1/resources", canary | {"spec": spec})).raise_for_status()
    overview = Overview(services=(Registered(name="api", instances=1, passing=1, critical=0),))
    calls = {"requests": 100, "failed": 50}
    traffic = Traffic(60, (), (EdgeRow(source="web", destination="api", **calls),), (ServiceRow(name="api", **calls),))
    states = StatesApi(
        api.backend,
        overview=returning(json_response(msgspec.to_builtins(overview))),
        traffic=returning(json_response(msgspec.to_builtins(traffic))),
        status=returning(StatusResponse("10.0.0.1:8300", ("10.0.0.1:8300",))),
        journal=no_journal,
        members=returning(()),
        routing_problems=DiscoveryChainApi(api.backend, "dc1").routing_problems,
    )
    request = ApiRequest("GET", "/v1/mesh/health", Params(""))
    request.authorizer = ALLOW_ALL
    (route,) = (one for one in states.routes() if one.pattern == request.path)
    (service,) = json.loads((await route.handler(request)).body)["Services"]
    problem = "the subset v2 of api has no instances"
    assert (service["State"], service["Why"], service["RoutingProblems"]) == ("failing", problem, [problem])
