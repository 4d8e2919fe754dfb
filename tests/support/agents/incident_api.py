"""The response of /v1/mesh/traffic for a simulated application."""

from agent.common.http.messages import ApiRequest
from agent.common.http.params import Params
from agent.common.rpc.calls import EdgesGathered
from agent.interfaces.api.observability.traffic_metrics import TrafficMetricsApi
from agent.system.runtime import Runtime
from mesh.acl.authorizer import ALLOW_ALL
from mesh.errors import Unreachable
from mesh.model.change import Journal


async def traffic_body(app, changes=(), rights=ALLOW_ALL, missing=(), since=()):
    async def gather(request):
        return EdgesGathered((), (), missing, signals=app.metrics(request))

    async def journal():
        if changes is None:
            raise Unreachable("no server")
        return Journal(1, changes, dict(since))

    async def read_catalog(_):
        return app.summary()

    request = ApiRequest("GET", "/v1/mesh/traffic", Params(""))
    request.rights = rights
    response = await TrafficMetricsApi("dc1", gather, journal, Runtime(), read_catalog).routes()[0].handler(request)
    return response.body
