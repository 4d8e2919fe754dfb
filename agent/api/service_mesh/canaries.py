"""/v1/mesh/canaries: the canary releases and their steps. Not in Consul."""

from typing import Annotated, Literal, TypedDict

from agent.api.common.endpoints import route
from agent.api.common.family import ReadResult, StateFamily
from agent.cluster.state.backend import Backend
from agent.common.http.messages import ApiRequest, ApiResponse
from agent.common.http.permission import readable
from agent.common.http.request import READ
from agent.diagnosis.located import Located
from agent.system.runtime import Runtime
from mesh.model.config.canary import CanarySpec, Rollout, RolloutState, canary_host, canary_of
from mesh.model.config.config_entry import RESOURCE
from mesh.model.query import ListConfigEntries
from mesh.names import qualified_name
from mesh.rules.resources.names import reference
from mesh.state.migrations.resources import plain_entry

StepState = Literal["passed", "running", "failed", "pending"]


class CanaryStep(TypedDict):
    """One step of a canary release."""

    Percent: Annotated[float, "The new version's share of the traffic in this step"]
    State: Annotated[StepState, "The state of the step"]
    Result: Annotated[str, "The measurements of a step that passed"]


class CanaryStatus(TypedDict):
    """A Canary resource, with the progress of the `mesh canary` command that wrote it."""

    Name: Annotated[str, "The name of the resource"]
    Namespace: str
    Service: Annotated[str, "The service's name in the catalog"]
    From: Annotated[str, "The subset of the old version"]
    To: Annotated[str, "The subset of the new version"]
    Percent: Annotated[float, "The new version's current share of the traffic"]
    Connections: Annotated[bool, "True if TCP connections are split too"]
    State: Annotated[RolloutState | Literal["manual"], "The rollout's state; `manual` if no command wrote the resource"]
    Reason: Annotated[str, "The reason why the rollout was paused or rolled back"]
    Steps: Annotated[list[CanaryStep], "The steps, in order"]


class CanariesApi(StateFamily):
    """The endpoint that lists canary releases."""

    def __init__(self, backend: Backend, datacenter: str, runtime: Runtime) -> None:
        super().__init__(backend, datacenter)
        self._runtime = runtime

    @route(
        "GET /v1/mesh/canaries",
        "List the canary releases with their steps",
        readable("mesh"),
        query=READ,
        answer=list[CanaryStatus],
    )
    async def _list(self, request: ApiRequest) -> ApiResponse:
        backend, options = self._backend(request), request.read_options()
        result = await backend.read(ListConfigEntries(RESOURCE), options)
        entries = map(plain_entry, result.value)  # the state of `PREVIOUS` may have a Canary in an old form
        canaries = [(entry, spec, canary_host(entry, spec)) for entry in entries if (spec := canary_of(entry))]
        located = Located(backend)
        await located.read({one for _, _, host in canaries for one in (host[0], qualified_name(*host))})
        now_s = self._runtime.unix_time_s()
        found = [_status(entry.name, spec, reference(*host, located.homes), now_s) for entry, spec, host in canaries]
        return ReadResult(result.meta, options).response(found)


def _status(key: str, spec: CanarySpec, label: str, now_s: float) -> CanaryStatus:
    _kind, namespace, name = key.split("/", 2)
    rollout = spec.rollout
    if rollout is not None and rollout.state == "running" and 0 < rollout.deadline < now_s:
        rollout = Rollout("paused", rollout.steps, "`mesh canary` has ended unexpectedly; run it again to resume")
    return {
        "Name": name,
        "Namespace": namespace,
        "Service": label.rpartition("/")[2],
        "From": spec.old,
        "To": spec.new,
        "Percent": spec.percent,
        "Connections": spec.connections,
        "State": rollout.state if rollout else "manual",
        "Reason": rollout.reason if rollout else "",
        "Steps": _steps(rollout) if rollout else [],
    }


def _steps(rollout: Rollout) -> list[CanaryStep]:
    current = next((step for step in rollout.steps if not step.result), None)
    state: StepState = "running" if rollout.state == "running" else "pending"
    state = "failed" if rollout.state == "rolled-back" else state
    return [
        {
            "Percent": step.percent,
            "State": "passed" if step.result else state if step is current else "pending",
            "Result": step.result,
        }
        for step in rollout.steps
    ]
