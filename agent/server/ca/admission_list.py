"""The leader's reads and writes of the admission list, and the decision on a host without a join token."""

import hmac
import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import trio
from msgspec.structs import replace

from agent.cluster.gossip.servers import EXTERNAL_TAG, SERVER_ROLE
from agent.common.config import AgentConfig
from agent.common.rpc.calls import AddAdmission, ApproveHost, JoinCall
from agent.common.rpc.port_tls import PortTls
from agent.server.ca.node_names import is_revoked, revoked_names
from agent.server.ca.waiting_hosts import WaitingHosts
from mesh.ca.admission import (
    Candidate,
    JoinDecision,
    Policy,
    approval_command,
    can_use,
    decide,
    is_in_effect,
    is_own,
    place_of,
)
from mesh.ca.agents import proof
from mesh.ca.key_pairs import timestamp
from mesh.errors import Code, NotFound, Refused
from mesh.gossip.admission import Admission as Networks
from mesh.gossip.members import Member
from mesh.model.command import AdmissionsChange, AgentTlsSet, Applied, Command, CommandResult
from mesh.model.formats import Level
from mesh.model.security.admissions import MANY, PRIVATE, AdmissionEntry, host_id
from mesh.model.security.agent_tls import APPROVAL_S, AgentRole, Stage
from mesh.names import fold
from mesh.state.store import Store
from mesh.state.tables.admissions import first_admissions, with_admissions

_LOG = logging.getLogger("mesh.ca")

ATTEMPTS: Final = 5  # of compare-and-set
ENTRIES_MAX: Final = 1000  # of each kind, apart from the members' entries
ADMITTED_MAX: Final = 256  # names stored with an entry; beyond that, every host that it matches may have used it

type Change = tuple[Sequence[AdmissionEntry], Sequence[str]]  # the entries to store, and the IDs of those to end


def gossip_digest(key: bytes) -> str:
    """Return the value by which the state names a gossip key."""
    return proof(key, "compromised", b"").hex()


def with_admitted(entry: AdmissionEntry, node: str) -> AdmissionEntry:
    """Return a shared entry with the record that a host has joined by it."""
    names = tuple(dict.fromkeys((*entry.admitted, fold(node))))
    return replace(entry, admitted=(MANY,) if MANY in names or len(names) > ADMITTED_MAX else names)


class AdmissionList:
    """The list, which each server has, and only the leader uses."""

    def __init__(
        self,
        store: Store,
        apply: Callable[[Command], Awaitable[CommandResult]],
        config: AgentConfig,
        port: PortTls,
        *,
        members: Callable[[], Sequence[Member]],
        keys: Callable[[], Sequence[bytes]],
        unix_time_s: Callable[[], float],
        audit: Callable[[str, object], None],
    ) -> None:
        self._store = store
        self._apply = apply
        self._config = config
        self._port = port
        self._members = members
        self._own_keys = keys
        self._unix_time_s = unix_time_s
        self._audit = audit
        self._changing = trio.Lock()  # concurrent changes would fail each other's compare-and-set
        self.waiting = WaitingHosts()

    # -- the cluster's settings

    def keys(self) -> Sequence[bytes]:
        """Return the gossip keys, primary first."""
        generated = self._store.agent_tls.admission.gossip_key  # a moment before this server's keyring has it
        return self._own_keys() or ((generated,) if generated else ())

    def servers(self) -> list[Member]:
        """Return the live servers."""
        return [one for one in self._members() if one.tags.get("role") == SERVER_ROLE and one.status == "alive"]

    def external_addresses(self) -> tuple[str, ...]:
        """Return the servers' RPC addresses for agents outside their network."""
        return tuple(dict.fromkeys(one.tags[EXTERNAL_TAG] for one in self.servers() if EXTERNAL_TAG in one.tags))

    @property
    def is_required(self) -> bool:
        """True if the operator requires certificates."""
        return self._store.agent_tls.required or self._port.given.verify_incoming

    @property
    def is_first_hour(self) -> bool:
        """True while the entry of a new cluster's first hour lasts."""
        entry = self._store.admissions.get(f"network:{PRIVATE}")
        return entry is not None and self._unix_time_s() < entry.expires_at_s

    def policy(self) -> Policy:
        """Return the settings that limit the entries."""
        state, admission, keys = self._store.agent_tls, self._store.agent_tls.admission, self.keys()
        by_token: dict[AgentRole, bool] = {"server": state.servers_by_token, "client": state.clients_by_token}
        return Policy(
            key_source="generated" if admission.gossip_key else "operator" if keys else "none",
            is_key_exposed=self._is_key_exposed(),
            token_roles=tuple(role for role, needs_token in by_token.items() if needs_token),
            # Behind a load balancer, every caller seems to be in a private network.
            is_restricted=self.is_required or bool(self.external_addresses()),
            certifies_clients=self._port.given.certifies_clients and not state.required,
            is_open=admission.stage == Stage.OPEN or bool(admission.kept_open_by),
            enforces_acls=self._store.acl.mode.mode != "off",
            is_on_loopback=place_of(self._config.bind_address, ()) == "machine",
        )

    # -- reads and writes

    def in_effect(self, usable_by: str = "") -> tuple[AdmissionEntry, ...]:
        """Return the entries that admit hosts, or those by which one member could join again. They have no secrets."""
        policy, now_s = self.policy(), self._unix_time_s()
        entries = self._usable_by(usable_by) if usable_by else self._store.admissions.all()
        return tuple(replace(one, secret_hash="", recent=()) for one in entries if is_in_effect(one, policy, now_s))

    def _usable_by(self, node: str) -> list[AdmissionEntry]:
        table = self._store.admissions
        own = table.get(host_id(node))
        address = next(
            (one.address for one in self._members() if fold(one.name) == fold(node)), own.address if own else ""
        )
        place = place_of(address, {server.address for server in self.servers()})
        return [entry for entry in table.all() if can_use(entry, node, address, place)]

    async def change(self, change: Callable[[], Change]) -> None:
        """Store what `change` returns for the current list. It is called again after a conflict."""
        async with self._changing:
            for _ in range(ATTEMPTS):
                table, state, (put, end) = self._store.admissions, self._store.agent_tls, change()
                put = tuple(entry for entry in put if table.get(entry.entry_id) != entry)
                if not put and not any(map(table.get, end)):
                    return
                wanted = AdmissionsChange(put=put, end=tuple(end), now_s=self._unix_time_s(), cas_index=table.index)
                command: Command = wanted
                if not self.is_stored:
                    (table := first_admissions(state)).apply(wanted, 0)
                    command = AgentTlsSet(with_admissions(state, table), cas_index=state.modify_index)
                if isinstance(result := await self._apply(command), Applied) and result.ok:
                    return
        raise Refused("the admission list was modified concurrently; try again")

    @property
    def is_stored(self) -> bool:
        """False while a server of `PREVIOUS` remains. Only tokens, approvals and the first hour can change then."""
        return self._store.formats >= Level.ADMISSION_LIST

    async def put(self, entry: AdmissionEntry) -> None:
        """Add an operator's entry. Raises Refused if there are too many of its kind."""

        def added() -> Change:
            now_s, others = self._unix_time_s(), self._store.admissions.others.values()
            is_full = (
                sum(one.kind == entry.kind and is_in_effect(one, Policy(), now_s) for one in others) >= ENTRIES_MAX
            )
            if is_full:
                raise Refused(f"there are {ENTRIES_MAX} {entry.kind} entries already; see `mesh admission list`")
            if not self._store.agent_tls.roots:
                raise Refused("the agents have no certificate authority yet; `mesh tls status` shows why")
            return (entry,), ()

        await self.change(added)

    # -- operator actions

    async def add(self, action: AddAdmission) -> None:
        """Admit a network, or the holders of the gossip key. Raises Refused if the entry would admit no host."""
        entry = AdmissionEntry(kind="network" if action.network else "key", role=action.role, address=action.network)
        self._require_stored()
        policy = self.policy()
        if policy.is_key_exposed and not action.network:
            raise Refused("a compromised host has the gossip key; replace it first, with `mesh tls renew-secrets`")
        if not is_in_effect(entry, policy, self._unix_time_s()):
            raise Refused(f"{entry.entry_id} would admit no host in this cluster; use `mesh join-token create`")
        await self.put(entry)
        _LOG.warning("the admission list has the new entry %s", entry.entry_id)

    async def end(self, entry_id: str, *, is_leaving: bool = False) -> None:
        """End an entry. Raises NotFound, or Refused for that of a running member, which would get a new one."""
        if (entry := self._store.admissions.get(entry_id)) is None:
            raise NotFound(f"there is no entry {entry_id[:128]!r}; `mesh admission list` shows them")
        if entry.kind != "token" and not entry.pin:
            self._require_stored()
        if not is_leaving and any(host_id(one.name) == entry_id and one.status == "alive" for one in self._members()):
            raise Refused(f"{entry.node} is running; run `mesh leave` there, or `mesh tls revoke {entry.node}`")
        await self.change(lambda: ((), (entry_id,)))
        _LOG.info("the admission entry %s has ended", entry_id)

    def _require_stored(self) -> None:
        if not self.is_stored:
            raise Refused("this change of the admission list needs all servers to be upgraded first")

    async def end_host(self, node: str, *, is_compromised: bool = False) -> None:
        """End a host's own entries, or every entry by which it could join again."""

        def ended() -> Change:
            table = self._store.admissions
            own = [entry for entry in table.others.values() if is_own(entry, node)]
            return (), (host_id(node), *(one.entry_id for one in (self._usable_by(node) if is_compromised else own)))

        await self.change(ended)

    async def approve(self, action: ApproveHost) -> None:
        """Admit one public key for a day. Raises Refused if this cluster needs more for that host."""
        node, role, pin, now_s = action.node, action.role, action.pin, self._unix_time_s()
        approval = AdmissionEntry(kind="host", role=role, node=node, pin=pin, expires_at_s=now_s + APPROVAL_S)
        candidate = Candidate(role=role, node=node, pin=pin, is_revoked=self.is_revoked(node, pin))
        self._require(candidate, [approval, *self._store.admissions.others.values()])
        await self.put(approval)
        if any(
            (host.node, host.role, host.pin) == (node, role, pin) for host in self.waiting.current(trio.current_time())
        ):
            self.waiting.remove(pin)
        _LOG.info("node %s is approved as a %s, with the key %s", node, role, pin)

    # -- joining

    def is_revoked(self, node: str, pin: str) -> bool:
        """Return whether the name is revoked and has not rejoined, or the key is that of a revoked node."""
        return any(
            fold(name) == fold(node) or is_revoked(self._store, name, pin) for name in revoked_names(self._store)
        )

    def is_unadmitted(self, member: Member) -> bool:
        """Return whether a member may have joined gossip with nothing but the key of a compromised host."""
        store, name = self._store, fold(member.name)
        is_known = name in store.agent_keys.rows or name in store.catalog.nodes or bool(self._port.given.roots)
        return bool(store.agent_tls.gossip_digests) and not is_known and self._is_key_exposed()

    def _is_key_exposed(self) -> bool:
        return any(gossip_digest(key) in self._store.agent_tls.gossip_digests.values() for key in self.keys())

    def require_entry(self, call: JoinCall, pin: str, *, fills_vacancy: bool) -> AdmissionEntry | None:
        """Return the entry that admits a host, or None in an open cluster. Raises Refused with what the host lacks.

        A host whose join token is no longer valid can return only by its own entry.
        """

        def is_proved(given: bytes, purpose: str, content: bytes) -> bool:
            return any(hmac.compare_digest(proof(key, purpose, content), given) for key in self.keys())

        is_excluded = (
            call.place != "machine" and call.source and not Networks(self._config.gossip_lan).allows(call.source)
        )
        candidate = Candidate(
            role=call.role,
            node=call.node,
            pin=pin,
            address="" if is_excluded else call.source,
            place="elsewhere" if is_excluded else call.place,
            proves_key=is_proved(call.key_proof, "join", call.csr_der)
            or is_proved(call.voucher, "named", pin.encode()),
            is_revoked=self.is_revoked(call.node, pin),
            fills_vacancy=fills_vacancy,
        )
        table = self._store.admissions
        others = () if call.token_id else table.others.values()
        return self._require(candidate, [*filter(None, [table.get(host_id(call.node))]), *others])

    def _require(self, candidate: Candidate, entries: Sequence[AdmissionEntry]) -> AdmissionEntry | None:
        node, role, policy = candidate.node, candidate.role, self.policy()
        command = f"create one with `mesh join-token create -role {role}` on a cluster member"
        lacks_key = "the agent lacks this cluster's gossip key; set `encrypt`, or use -join-token"
        match verdict := decide(candidate, entries, policy, self._unix_time_s()):
            case AdmissionEntry():
                return verdict
            case JoinDecision.OPEN:
                return None
            case JoinDecision.NEEDS_APPROVAL:
                text = f"{node} waits for an approval. On a server, run: {approval_command(node, role, candidate.pin)}"
                needs_key = policy.key_source == "operator" and not candidate.proves_key
                raise Refused(f"{lacks_key}. Until then, {text}" if needs_key else text, code=Code.NEEDS_APPROVAL)
            case JoinDecision.REVOKED:
                raise Refused(f"{node} was revoked: it can rejoin only with a join token; {command}")
            case JoinDecision.NEEDS_KEY:
                raise Refused(f"{lacks_key}: {command}", code=Code.NEEDS_TOKEN)
            case JoinDecision.NEEDS_TOKEN:
                text = f"this cluster requires a join token for new {role if role in policy.token_roles else 'agent'}s"
                raise Refused(f"{text}; {command}", code=Code.NEEDS_TOKEN)

    async def record_use(self, entry: AdmissionEntry, call: JoinCall) -> None:
        """Record who depends on a lasting shared entry, and report a server that has returned by its address."""

        def used() -> Change:
            current = self._store.admissions.get(entry.entry_id)
            return ((with_admitted(current, call.node),) if current else ()), ()

        if entry.kind in ("key", "network") and not entry.expires_at_s and self.is_stored:
            await self.change(used)
        elif entry.entry_id == host_id(call.node) and call.role == "server":
            _LOG.warning("the server %s at %s has lost its data, and is admitted again", call.node, call.source)
            self._audit("admission", {"type": "ServerReturn", "node": call.node, "remote_addr": call.source})

    def notice(self, entry: AdmissionEntry | None) -> str:
        """Return what a host that an entry has admitted must know for later, or ""."""
        if entry is None or self._config.open_admission or self._store.agent_tls.admission.kept_open_by:
            return ""
        if entry.kind == "network" and entry.expires_at_s:
            return (
                f"this cluster admits every client from a private network until {timestamp(entry.expires_at_s)}. This "
                "host can always return with its name and address. A later host needs an approval, a join token or "
                "the gossip key, unless you admit its network on a server: mesh admission add -network=CIDR"
            )
        may_return = is_in_effect(AdmissionEntry(kind="host", role=entry.role), self.policy(), 0.0)
        if entry.kind in ("key", "network") or (may_return and entry.role == "client"):
            return ""
        condition = ", unless it has a private address that the other servers' retry_join yields" if may_return else ""
        needed = "a valid join token" if entry.kind == "token" else "an approval"
        return f"if this host loses its data directory, it needs {needed} again{condition}"
