"""The responses of /v1/mesh/traffic and /v1/mesh/health for a simulated application."""

from msgspec.structs import asdict

from agent.api.observability.traffic_metrics import TrafficMetricsApi
from agent.common.http.messages import ApiRequest
from agent.common.http.params import Params
from agent.common.rpc.calls import EdgesGathered
from agent.diagnosis.health import Health, Overview, assess
from agent.diagnosis.node_states import Nodes, quorum_of
from agent.system.runtime import Runtime
from mesh.acl.authorizer import ALLOW_ALL
from mesh.errors import Unreachable
from mesh.model.change import Journal

NODES = Nodes(quorum=quorum_of("10.0.0.1:8300", ["10.0.0.1:8300"], ()), nodes=())


def judged(traffic, services=(), nodes=NODES):
    """Return /v1/mesh/health, as a command reads it, for this traffic and these rows of the overview."""
    overview = Overview(services=tuple(services))
    return Health(**asdict(assess(overview, traffic, nodes)), overview=overview, traffic=traffic)


async def traffic_body(app, changes=(), authorizer=ALLOW_ALL, missing=(), since=()):
    async def gather(request):
        return EdgesGathered((), (), missing, signals=app.metrics(request))

    async def journal():
        if changes is None:
            raise Unreachable("no server")
        return Journal(1, changes, dict(since))

    async def read_catalog(_):
        return app.summary()

    request = ApiRequest("GET", "/v1/mesh/traffic", Params(""))
    request.authorizer = authorizer
    response = await TrafficMetricsApi("dc1", gather, journal, Runtime(), read_catalog).routes()[0].handler(request)
    return response.body
