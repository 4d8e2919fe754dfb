"""Reconciliation of the agent's registrations and checks with the pods that it should serve."""

import logging
import math
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NoReturn
from urllib.parse import quote

import msgspec
import trio

from agent.common.http.api_client import AgentClient, AgentError
from agent.system.error_isolation import isolate_request
from agent.system.tasks.backoff import Backoff
from agent.system.tasks.ticks import tick_after
from mesh.errors import MeshError
from mesh.kubernetes.cni.messages import Admitted
from mesh.kubernetes.registration import Instance
from mesh.model.kubernetes_services import Readiness

_LOG = logging.getLogger("mesh.kubernetes")

POLL_S_MIN: Final = 0.01  # right after a change, when a pod's start is waiting
POLL_S_MAX: Final = 2.0
POLL_SHARE: Final = 0.1  # the pause between two rounds, as a share of the time since the last change
REST_FACTOR: Final = 4  # the pause is also this many times as long as the round, so that polling spares a busy agent
AGENT_START_S: Final = 0.5
RETRY_S_MIN, RETRY_S_MAX = 0.1, 10.0
CALLS_MAX: Final = 16
UNSERVED_S: Final = 5.0  # a restarted agent needs a moment to find its workers, which serve meanwhile

_READY: Final = Readiness(is_ready=True, output="The pod is ready")
_NOT_READY: Final = Readiness(output="The pod is not ready, or is terminating", cause="not_ready")
_FORMER: Final = Readiness(output="The Service does not select this pod, which has its name only as an identity")
_TERMINATING: Final = Readiness(
    output="The pod is terminating, and gets calls only while no other instance is healthy", cause="terminating"
)
_LEFT: Final = Readiness(
    output=f"The Service no longer selects this pod. For its callers: {_TERMINATING.output}", cause="terminating"
)
_Step = Callable[[], Awaitable[None]]


class _Status(msgspec.Struct, frozen=True, rename="pascal"):
    service_id: str
    serving: bool
    available: bool
    problems: tuple[str, ...]
    syncing: bool = False


@dataclass
class _Progress:
    """The state of one instance in the agent, as far as this process has set it."""

    registered: tuple[object, str] | None = None  # the body and the token
    registered_at: float = 0.0
    health: Readiness | None = None
    unserved_since: float = math.inf
    error: str = ""
    backoff: Backoff = field(default_factory=lambda: Backoff(RETRY_S_MIN, RETRY_S_MAX))
    retry_at: float = 0.0


class Registrar:
    """The task that registers instances. An instance that fails is retried alone, and delays no other."""

    def __init__(self, agent: AgentClient) -> None:
        self.has_agent = trio.Event()  # set once the agent responds, which is after it has its certificate
        self._agent = agent
        self._wanted: Mapping[str, Instance] = {}
        self._is_complete = False
        self._retained: tuple[str, ...] = ()
        self._progress: dict[str, _Progress] = {}
        self._status: dict[str, _Status] = {}
        self._admitted: dict[str, frozenset[str]] = {}  # by pod UID, in node mode
        self._changed = trio.Event()
        self._changed_at = trio.current_time()
        self._round_over = trio.Event()
        self._limiter = trio.CapacityLimiter(CALLS_MAX)

    def want(self, instances: Mapping[str, Instance], *, is_complete: bool, retained: tuple[str, ...] = ()) -> None:
        """Set the instances by service ID.

        Other proxies are deregistered only if the list `is_complete`, and their IDs start with none of `retained`.
        """
        self._retained = retained
        if (instances, is_complete) == (self._wanted, self._is_complete):
            return
        self._wanted, self._is_complete = instances, is_complete
        uids = {instance.uid for instance in instances.values()}
        self._admitted = {uid: services for uid, services in self._admitted.items() if uid in uids}
        self._changed_at = trio.current_time()
        self._changed.set()

    def admit(self, admitted: Admitted) -> None:
        """Record the services that a pod's nftables rules cover."""
        self._admitted[admitted.uid] = admitted.services

    def obstacles(self, uid: str = "", *, in_catalog: bool = False) -> dict[str, str]:
        """Return why each instance of a pod, or of all pods, is not served yet. Served ones are omitted.

        With `in_catalog`, an instance of a ready pod must also be available to callers.
        """
        own = (one for one in self._wanted.values() if uid in ("", one.uid))
        return {one.service_id: reason for one in own if (reason := self._why_not_ready(one, in_catalog=in_catalog))}

    async def wait_served(self, uid: str) -> None:
        """Wait until all proxies of a pod have their listeners. Those of a ready pod must also be in the catalog."""
        while self.obstacles(uid, in_catalog=True):
            await self.wait_for_round()

    async def wait_for_round(self) -> None:
        """Wait until the agent has next reported the state of its proxies."""
        await self._round_over.wait()

    def _why_not_ready(self, instance: Instance, *, in_catalog: bool = False) -> str:
        progress, status = self._progress.get(instance.service_id), self._status.get(instance.service_id)
        if progress is None or progress.registered is None or status is None:
            return (progress.error if progress else "") or "it is not registered yet"
        if not status.serving:
            return "; ".join(status.problems) or "its proxy is starting"
        return "it is not in the catalog yet" if in_catalog and instance.is_ready and not status.available else ""

    async def run(self) -> NoReturn:
        """Reconcile after each change, and every few seconds."""
        while True:
            self._changed, began_at = trio.Event(), trio.current_time()
            try:
                rows = await self._agent.get("/v1/agent/proxy/status", list[_Status])
            except MeshError as error:
                _LOG.debug("%s", error)  # the agent is starting
            else:
                self.has_agent.set()
                if await self._reconcile({row.service_id: row for row in rows}):
                    continue
            since_s = trio.current_time() - self._changed_at if self.has_agent.is_set() else AGENT_START_S
            rest_s = (trio.current_time() - began_at) * REST_FACTOR
            with trio.move_on_at(tick_after(min(POLL_S_MAX, max(POLL_S_MIN, since_s * POLL_SHARE, rest_s)))):
                await self._changed.wait()

    async def _reconcile(self, status: dict[str, _Status]) -> bool:
        """Do one round, and return True if it called the agent. Additions come first, so callers have an endpoint."""
        self._status, now = status, trio.current_time()
        known = self._wanted.keys() | status.keys()
        self._progress = {key: self._progress.get(key) or _Progress() for key in known}
        self._round_over.set()
        self._round_over = trio.Event()
        additions: dict[str, _Step] = {}
        removals: dict[str, _Step] = {}
        for key, progress in self._progress.items():
            instance = self._wanted.get(key)
            if progress.retry_at > now:
                continue
            if instance is None:
                if self._is_complete and not key.startswith(self._retained):
                    removals[key] = partial(self._deregister, key)
            elif key not in status or progress.registered != (instance.body, instance.token):
                additions[key] = partial(self._register, instance)
            elif (health := self._health(instance, progress, now)) not in (None, progress.health):
                assert health is not None
                (additions if health == _READY else removals)[key] = partial(self._report, instance, health)
        await self._run_steps(additions.items())
        await self._run_steps(removals.items())
        return bool(additions or removals)

    def _health(self, instance: Instance, progress: _Progress, now: float) -> Readiness | None:
        """Return the state that the instance's check should have, or None to leave it as it is."""
        obstacle = self._why_not_ready(instance)
        progress.unserved_since = min(progress.unserved_since, now) if obstacle else math.inf
        if now >= progress.unserved_since + UNSERVED_S:
            return Readiness(output=f"The pod's proxy does not serve: {obstacle}")
        if instance.is_former:
            return _FORMER
        if not instance.is_ready:
            last_resort = _LEFT if instance.has_left else _TERMINATING
            return last_resort if instance.is_last_resort and not obstacle else _NOT_READY
        is_joining = now < progress.registered_at + UNSERVED_S and self._is_joining(instance)
        return None if obstacle or is_joining else _READY

    def _is_joining(self, instance: Instance) -> bool:
        """Return whether a running pod's proxy or its nftables rules may still lack the ports of a new Service."""
        admitted = self._admitted.get(instance.uid)
        lacks_rules = admitted is not None and instance.body["Name"] not in admitted
        return lacks_rules or self._status[instance.service_id].syncing

    async def _run_steps(self, steps: Iterable[tuple[str, _Step]]) -> None:
        async with trio.open_nursery() as nursery:
            for key, step in steps:
                nursery.start_soon(self._attempt, key, step)

    async def _attempt(self, key: str, step: _Step) -> None:
        progress = self._progress[key]
        try:
            async with self._limiter:
                with isolate_request(f"instance {key}", "updating its registration"):
                    await step()
        except (MeshError, OSError) as error:
            if str(error) != progress.error:
                _LOG.warning("instance %s: %s; retrying", key, error)
            progress.error, progress.retry_at = str(error), trio.current_time() + progress.backoff.fail()
        else:
            progress.error = ""
            progress.backoff.reset()
            self._changed_at = trio.current_time()

    async def _register(self, instance: Instance) -> None:
        progress = self._progress[instance.service_id]
        body = instance.body | {"Token": instance.token}  # a gateway then gets no second token, which outlives its pod
        try:
            await self._agent.call("PUT", "/v1/agent/service/register", body, token=instance.token)
        except AgentError:
            if instance.service_id in self._status and not instance.is_ready and progress.health != _NOT_READY:
                await self._report(instance, _NOT_READY)  # its previous registration must not keep receiving calls
            raise
        progress.registered, progress.health = (instance.body, instance.token), None
        progress.registered_at = trio.current_time()
        _LOG.info("registered %s", instance.service_id)

    async def _report(self, instance: Instance, health: Readiness) -> None:
        path = f"/v1/internal/pod-readiness/{quote(instance.service_id, safe='')}"
        await self._agent.call("PUT", path, msgspec.to_builtins(health))
        self._progress[instance.service_id].health = health

    async def _deregister(self, service_id: str) -> None:
        await self._agent.call("PUT", f"/v1/agent/service/deregister/{quote(service_id, safe='')}")
        _LOG.info("deregistered %s", service_id)
