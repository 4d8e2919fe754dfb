"""The leader's task that closes a new or an upgraded cluster to hosts that are not admitted.

Members cannot all switch to encrypted gossip in the same moment, so the leader goes through the stages of
`mesh.model.security.agent_tls.Stage`. Each member confirms a stage in a gossip tag (`agent.cluster.gossip.encryption`).
"""

import logging
import math
import secrets
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final

import trio
from msgspec.structs import replace

from agent.cluster.gossip.servers import CERTIFIED, PIN_TAG, SERVER_ROLE, STAGE_TAG, TLS_TAG, agent_level
from agent.common.config import AgentConfig
from agent.server.ca.admission_list import AdmissionList
from agent.system.tasks.ticks import tick_after
from mesh.agent_levels import PREVIOUS
from mesh.errors import MeshError
from mesh.gossip.events import GossipEvent
from mesh.gossip.members import Member
from mesh.model.check import SERF_HEALTH_ID
from mesh.model.security.admissions import AdmissionEntry
from mesh.model.security.agent_tls import APPROVAL_S, Admission, AgentTls, Stage
from mesh.names import fold
from mesh.state.store import Store

_LOG = logging.getLogger("mesh.ca")

KEY_BYTES: Final = 32
PATIENCE_S: Final = 15.0  # without any progress; a member that is left behind then returns with its certificate
LOOK_S: Final = 5.0  # for the changes that are no gossip events
PAUSE_PER_MEMBER_S: Final = 0.0002  # each look reads all members
RETRY_S: Final = 1.0


def members_to_upgrade(store: Store, members: Sequence[Member]) -> tuple[str, ...]:
    """Return the nodes that may be unable to obtain a generated gossip key.

    The catalog's agents count until gossip shows their release. After a start with old data, they may be too old.
    """
    upgraded = {fold(member.name) for member in members if (agent_level(member.tags) or 0) >= PREVIOUS.level}
    catalog = store.catalog
    agents = (node.node for key, node in catalog.nodes.items() if (key, fold(SERF_HEALTH_ID)) in catalog.checks)
    return tuple(sorted(name for name in {*agents, *(one.name for one in members)} if fold(name) not in upgraded))


class Closing:
    """The task. `change` updates the agent CA's state, and `is_waiting` returns whether a key awaits an approval."""

    def __init__(
        self,
        store: Store,
        config: AgentConfig,
        *,
        change: Callable[[Callable[[AgentTls], AgentTls]], Awaitable[None]],
        members: Callable[[], Sequence[Member]],
        admissions: AdmissionList,
        is_waiting: Callable[[str], bool],
        unix_time_s: Callable[[], float],
    ) -> None:
        self._store = store
        self._config = config
        self._change = change
        self._members = members
        self._admissions = admissions
        self._keys = admissions.keys
        self._is_waiting = is_waiting
        self._unix_time_s = unix_time_s
        self._members_changed = trio.Event()

    def handle_event(self, _event: GossipEvent) -> None:
        """Look at the members again."""
        self._members_changed.set()

    async def run(self) -> None:
        """Close the cluster as soon as that is possible. The agent CA must exist."""
        while True:
            try:
                await self._close()
                return
            except MeshError as error:
                _LOG.debug("closing the cluster: %s", error)
                await trio.sleep(RETRY_S)

    async def _close(self) -> None:
        if self._store.agent_tls.admission.kept_open_by != "command":
            reason = "setting" if self._config.open_admission else ""
            await self._update(lambda admission: replace(admission, kept_open_by=reason))
        while self._store.agent_tls.admission.stage == Stage.OPEN:
            state, gossip = self._store.agent_tls, self._config.gossip_lan
            is_being_encrypted = gossip.accepts_plain or gossip.sends_plain  # by the operator
            if (state.required and self._keys()) or self._config.open_admission or is_being_encrypted:
                return
            if state.admission.kept_open_by or members_to_upgrade(self._store, self._members()):
                await self._wait()
            else:
                await self._admissions.change(lambda: ([] if self._keys() else [*self._kept_members()], ()))
                await self._update(self._begin)
        while (stage := self._store.agent_tls.admission.stage) < Stage.CLOSED:
            await self._wait_for_members(stage)
            await self._update(lambda admission: replace(admission, stage=stage + 1))
            if stage + 1 == Stage.CLOSED:
                _LOG.info("the cluster is closed: only admitted hosts can gossip with its members or call its servers")

    async def _update(self, change: Callable[[Admission], Admission]) -> None:
        await self._change(lambda state: replace(state, admission=change(state.admission)))

    def _begin(self, admission: Admission) -> Admission:
        has_no_key = not (self._keys() or self._config.disable_keyring_file)  # the operator's key admits all members
        key = secrets.token_bytes(KEY_BYTES) if has_no_key else b""
        return replace(admission, stage=Stage.ADMITTING.value, gossip_key=key)

    def _kept_members(self) -> Iterable[AdmissionEntry]:
        """Approve the members that have no certificate yet, such as the servers that `bootstrap_expect` awaited."""
        only_servers = self._admissions.is_first_hour
        for member in self._members():
            is_server = member.tags.get("role") == SERVER_ROLE
            lacks_certificate = member.status == "alive" and member.tags.get(TLS_TAG) != CERTIFIED
            if lacks_certificate and PIN_TAG in member.tags and (is_server or not only_servers):
                yield AdmissionEntry(
                    kind="host",
                    node=member.name,
                    role="server" if is_server else "client",
                    pin=member.tags[PIN_TAG],
                    expires_at_s=self._unix_time_s() + APPROVAL_S,
                )

    async def _wait_for_members(self, stage: int) -> None:
        fewest, deadline = math.inf, math.inf
        while behind := [member.name for member in self._members() if self._is_behind(member, stage)]:
            if len(behind) < fewest:
                fewest, deadline = len(behind), trio.current_time() + PATIENCE_S
            if trio.current_time() >= deadline:
                text = "closing the cluster without %d members that do not follow; run `mesh check` on them: %s"
                _LOG.warning(text, len(behind), ", ".join(behind[:10]))
                return
            await self._wait()

    def _is_behind(self, member: Member, stage: int) -> bool:
        is_expected = member.status == "alive" and not self._is_waiting(member.tags.get(PIN_TAG, ""))
        return is_expected and member.tags.get(STAGE_TAG) != str(stage)

    async def _wait(self) -> None:
        with trio.move_on_at(tick_after(LOOK_S)):
            await self._members_changed.wait()
        await trio.sleep(PAUSE_PER_MEMBER_S * len(self._members()))
        self._members_changed = trio.Event()
