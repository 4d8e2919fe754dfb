"""The facts with which a host answers lookups without a server: its own services, failed hosts, and stored tokens."""

from collections.abc import Awaitable, Callable, Iterable
from typing import Final, NoReturn

import trio

from agent.cluster.acl.offline import Fallback
from agent.cluster.state.last_known import OUTAGE_ERRORS, PATIENCE_S
from agent.cluster.state.stored_inputs import StoredInputs
from agent.host.services.local_state import LocalState
from agent.host.services.registrants import Registrants
from agent.host.services.synchronizer import Synchronizer
from agent.system.server_contact import ServerContact
from agent.system.tasks.subscribers import Subscribers
from mesh.acl.authorizer import ALLOW_ALL, AclAuthorizer
from mesh.discovery.lookups import HostView
from mesh.gossip.events import GossipEvent, MemberFailed, MemberJoined, MemberLeft, MemberReaped
from mesh.model.catalog import Node, Service
from mesh.model.check import NodeHealth
from mesh.names import fold
from mesh.proxy.sidecar_config import SidecarConfig
from mesh.wire import Codec

GONE_MAX: Final = 16_384  # the host that failed longest ago makes room
CATCH_UP_S_MAX: Final = 15.0  # the sync may itself wait for other hosts
_GONE: Final = b"gone"
_LEFT: Final = b"left"  # those of them that have not failed
_NAMES: Final[Codec[tuple[str, ...]]] = Codec(tuple[str, ...])


class HostKnowledge:
    """The `LocalKnowledge` of a host. `listed` returns a local service as the catalog would have it, or None."""

    def __init__(
        self,
        state: LocalState,
        stored: StoredInputs,
        tokens: Registrants,
        *,
        node: Callable[[], Node],
        listed: Callable[[Service], Service | None],
        are_acls_enforced: Callable[[], bool],
        default_token: Callable[[], str],
        is_catching_up: Callable[[], bool] = bool,
    ) -> None:
        self._is_catching_up = is_catching_up
        self.changes = Subscribers[[]]()
        self.contact = stored.contact
        self._state = state
        self._stored = stored
        self._tokens = tokens
        self._node = node
        self._listed = listed
        self._are_acls_enforced = are_acls_enforced
        self._default_token = default_token
        self._gone: dict[str, bool] = {}  # true while gossip still has the member
        self._left: set[str] = set()  # those of them that have not failed
        self._view: HostView | None = None
        state.subscribe(self._refresh)
        self.contact.changes.add(self._handle_contact)

    def load(self) -> None:
        """Take over the hosts that have failed during an outage, because gossip forgets them at a restart."""
        self._gone = dict.fromkeys(self._stored.get(_GONE, _NAMES, ()), False)
        self._left = set(self._stored.get(_LEFT, _NAMES, ()))

    def handle_event(self, event: GossipEvent) -> None:
        if isinstance(event, MemberJoined | MemberFailed | MemberLeft | MemberReaped):
            name = fold(event.member.name)
            self._gone.pop(name, None)
            self._left.discard(name)
            if not isinstance(event, MemberJoined) and name != fold(self._node().node):
                self._gone[name] = not isinstance(event, MemberReaped)
                if event.member.status != "failed":
                    self._left.add(name)
            if len(self._gone) > GONE_MAX:
                del self._gone[next(iter(self._gone))]
            self._save()

    def _handle_contact(self) -> None:
        if self.contact.has_leader():  # the catalog has the fate of the others
            self._gone = {name: True for name, is_member in self._gone.items() if is_member}
        self._save()

    def _save(self) -> None:
        self._left = {name for name in self._left if name in self._gone}
        if self.contact.has_leader():
            self._stored.delete(_GONE)
            self._stored.delete(_LEFT)
        else:
            self._stored.put(_GONE, tuple(self._gone), "setting")
            self._stored.put(_LEFT, tuple(sorted(self._left)), "setting")
        self._refresh()

    def _refresh(self) -> None:
        self._view = None
        self.changes.tell()

    def view(self) -> HostView:
        if self._view is None or self._view.own.node is not self._node():
            state = self._state
            services = tuple(filter(None, map(self._listed, state.services())))
            self._view = HostView(
                own=NodeHealth(self._node(), services, state.checks()),
                unproven=frozenset(fold(row.check_id) for row in state.checks() if not state.is_proven(row.check_id)),
                failed=frozenset(self._gone.keys() - self._left),
                left=frozenset(self._left),
            )
        return self._view

    def is_catching_up(self) -> bool:
        return self._is_catching_up()

    def note_reader(self, token: str) -> None:
        if self._are_acls_enforced():
            self._tokens.add_reader(token or self._default_token())

    def authorizer(self, token: str) -> AclAuthorizer | None:
        return (
            self._tokens.reader_authorizer(token or self._default_token()) if self._are_acls_enforced() else ALLOW_ALL
        )

    def has_ended(self, token: str) -> bool:
        return self._are_acls_enforced() and self._tokens.has_ended(token or self._default_token())

    def fallback(self, is_enabled: Callable[[], bool]) -> Fallback:
        """Return the rules by which the stored tokens may make lookups while no server responds."""

        def stored(secret: str) -> AclAuthorizer | None:
            return self.authorizer(secret) if is_enabled() and not self.contact.is_rejected else None

        return Fallback(
            contact=lambda: self.contact,
            stored=stored,
            after_wait=lambda secret, _earlier: stored(secret),
            skips_wait=lambda: not self.contact.has_leader(),
            timeout_s=PATIENCE_S,
            tolerated_errors=OUTAGE_ERRORS,
        )


class CatchUp:
    """The time after a server outage in which a host still answers lookups from its stored results.

    The returning servers list this host's instances as they were, until its first sync. They may also list another
    host's new port before this host's rules capture it. A call to either port would fail.

    `settle` waits until this host's proxies are current. `ends` is notified at the end of that time.
    """

    def __init__(
        self,
        contact: ServerContact,
        synchronizer: Synchronizer,
        sidecars: Callable[[], Iterable[SidecarConfig]],
        settle: Callable[[], Awaitable[object]],
    ) -> None:
        self.ends = Subscribers[[]]()
        self._contact = contact
        self._synchronizer = synchronizer
        self._sidecars = sidecars
        self._settle = settle
        self._is_due = False
        self._captures: bool | None = None  # decided when it is first needed after an outage
        self._changed = trio.Event()
        self._scope = trio.CancelScope()
        contact.changes.add(self._handle_contact)

    def is_active(self) -> bool:
        """Return whether the host has a leader again, and its lookups should not go there yet."""
        if not self._is_due or self._contact.is_cut_off:
            return False
        return self._captures_ports() or self._synchronizer.has_unwritten_changes

    def _captures_ports(self) -> bool:
        if self._captures is None:
            self._captures = any(
                listener.is_discovered for sidecar in self._sidecars() for listener in sidecar.outbound
            )
        return self._captures

    def _handle_contact(self) -> None:
        if self._contact.is_cut_off:
            self._is_due, self._captures = True, None
            self._scope.cancel()
        self._changed.set()

    async def run(self) -> NoReturn:
        """Follow the outages until cancelled."""
        while True:
            self._changed = trio.Event()
            if not self._is_due or self._contact.is_cut_off:
                await self._changed.wait()
                continue
            with trio.CancelScope() as self._scope:
                with trio.move_on_after(CATCH_UP_S_MAX):
                    if self._synchronizer.has_unwritten_changes:  # otherwise the sync waits for its turn
                        await self._synchronizer.synced()
                    if self._captures_ports():
                        await self._settle()
                self._is_due = False
                self.ends.tell()
