"""The CA for agent certificates, which runs on the leader.

It signs and revokes the certificates of the agents that `admission_list` admits, and controls whether they need mTLS.
"""

import hmac
import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import assert_never
from weakref import WeakValueDictionary

import msgspec
import trio
from cryptography import x509
from msgspec.structs import replace

from agent.cluster.gossip.servers import (
    CERTIFIED,
    PIN_TAG,
    SERVER_ROLE,
    TLS_TAG,
    ServerMember,
    is_own_address,
)
from agent.common.config import AgentConfig
from agent.common.rpc.calls import (
    AddAdmission,
    AgentTlsAction,
    AgentTlsMember,
    AgentTlsReport,
    ApproveHost,
    CreateJoinToken,
    EndAdmission,
    FederateCall,
    JoinCall,
    JoinCheckCall,
    JoinResponse,
    JoinTokenInfo,
    ListAdmissions,
    MeetCall,
    RejoinCall,
    RejoinResponse,
    RenewServicesRoot,
    RequireTls,
    RevokeAgent,
    RevokeJoinToken,
    RootExchangeResponse,
    RotateAuthority,
    SetPrimaryCall,
    ShowAgentTls,
    WaitingHost,
)
from agent.common.rpc.port_tls import PortTls
from agent.server.ca.admission_list import ATTEMPTS, AdmissionList, gossip_digest
from agent.server.ca.closing import members_to_upgrade
from agent.server.ca.join_tokens import JoinTokens
from agent.server.ca.leaf_terms import outage_warnings
from agent.server.ca.name_owners import NameOwners
from agent.server.ca.node_names import (
    NAMES_MAX,
    displaced_message,
    is_revoked,
    name_conflict,
    name_in_use,
    revoked_names,
)
from agent.server.ca.revocations import legacy_gaps, revocation_gaps
from agent.system.net.addresses import join_address
from agent.system.runtime import Runtime
from mesh.acl.agents import ANY_NODE, REMOTE_DATACENTER
from mesh.acl.gateway_tokens import tokens_of_node
from mesh.acl.host_tokens import host_tokens, tokens_of_host
from mesh.ca import agents
from mesh.ca.agents import proof
from mesh.ca.parsing import converting_errors
from mesh.errors import Code, NoLeader, NotFound, Refused, Unreachable
from mesh.gossip.links import is_linked
from mesh.gossip.members import Member
from mesh.model.command import AclDelete, AgentKeySet, AgentTlsSet, Applied, Command, CommandResult, Deregister
from mesh.model.security.admissions import AdmissionEntry
from mesh.model.security.agent_tls import (
    Admission,
    AgentKey,
    AgentRole,
    AgentRoot,
    AgentTls,
    AgentTrust,
    Approval,
    OtherDatacenter,
    Stage,
    datacenter_pattern,
)
from mesh.names import fold, is_datacenter_name, is_node_name
from mesh.state.store import Store
from mesh.wire import encode

_LOG = logging.getLogger("mesh.ca")

RENEWAL_WAIT_S = 30.0  # for all running clients to renew before the old CA is dropped; less than an RPC's timeout
RENEWAL_RESUME_S = 600.0  # within this time, a repeated request goes on waiting and does not rotate again
RENEWAL_SETTLE_S = 1.0  # for the last certificate to reach its agent, and for the servers to sign their own
FORGOTTEN_S = agents.LEAF_LIFE_S  # a retired root stays trusted this long, until all its certificates have expired
_NO_REPORT = AgentTlsReport(
    has_authority=True,
    required=False,
    servers_by_token=False,
    gossip_encrypted=False,
    members=(),
    tokens=(),
    revoked={},
    datacenters=(),
)


def trust_of(store: Store, now_s: float, given: tuple[str, ...] = ()) -> AgentTrust:
    """Return the CA roots, revocations and mTLS requirement that agents need to verify each other.

    `given` is a tuple of additional root certificates (PEM) that the operator has configured. They are trusted too.
    """
    state = store.agent_tls
    counting = (root for root in state.roots if not root.retired_at_s or now_s - root.retired_at_s < FORGOTTEN_S)
    return AgentTrust(
        cluster_id=store.cluster_id,
        roots=(*(root.certificate_pem for root in counting), *given),
        required=state.is_closed,
        revoked=state.revoked,
        datacenters=state.datacenters,
        index=state.modify_index,
        host_tokens=state.host_tokens,
        admissions_since_s=state.admissions_since_s,
        admits_by_address=not state.required,
        stage=state.admission.stage,
        has_generated_key=bool(state.admission.gossip_key),
    )


def makes_server(action: AgentTlsAction) -> bool:
    """Return whether an operator's action lets a new host become a server."""
    if isinstance(action, RequireTls):
        return not action.required
    return isinstance(action, ApproveHost | CreateJoinToken | AddAdmission) and action.role == "server"


@dataclass(frozen=True, kw_only=True)
class _Renewal:
    """A rotation whose old roots are to be dropped. `renewed` has the nodes that `root` has certified since."""

    root: AgentRoot
    until: float
    renewed: set[str] = field(default_factory=set)


class AgentAuthority:
    """The CA that signs agent certificates. Each server has an instance, but only the leader's is used."""

    def __init__(
        self,
        store: Store,
        apply: Callable[[Command], Awaitable[CommandResult]],
        runtime: Runtime,
        *,
        node: str,
        datacenter: str,
        members: Callable[[], Sequence[Member]],
        admissions: AdmissionList,
        fills_vacancy: Callable[[JoinCall], Awaitable[bool]],
        wan_keys: Callable[[], Sequence[bytes]],
        others: Callable[[], Sequence[ServerMember]],
        server_addresses: Callable[[], Sequence[str]],
        renew_services: Callable[[RenewServicesRoot], Awaitable[None]],
        port: PortTls,
        config: AgentConfig,
        owners: Callable[[], NameOwners],
        responding: Callable[[Sequence[Member]], Awaitable[Sequence[Member]]],
    ) -> None:
        """Create the CA.

        `wan_keys` is a function that returns the WAN pool's gossip keys. `others` is a function that returns
        the servers of remote datacenters. `server_addresses` is a function that returns the local servers' RPC
        addresses, which are written into join tokens. `port` holds the TLS settings of this server's RPC port,
        including any certificates that the operator has configured. `responding` pings members, and returns those that
        respond.
        """
        self._store = store
        self._apply = apply
        self._runtime = runtime
        self._node = node
        self._datacenter = datacenter
        self._members = members
        self._admissions = admissions
        self._fills_vacancy = fills_vacancy
        self._tokens = JoinTokens(store, admissions, runtime)
        self._config = config
        self._waiting = admissions.waiting
        self._wan_keys = wan_keys
        self._others = others
        self._server_addresses = server_addresses
        self._renew_services = renew_services
        self._port = port
        self._owners = owners
        self._responding = responding
        # One lock per node name, so that two agents cannot both claim it. Other names share a Raft commit.
        self._admitting: WeakValueDictionary[str, trio.Lock] = WeakValueDictionary()
        self._changing = trio.Lock()  # concurrent changes would fail each other's compare-and-set
        self._renewal: _Renewal | None = None

    async def ensure(self, *, is_secure: bool = False) -> None:
        """Create the agent CA's root if there is none. `is_secure` also requires certificates."""

        def created(state: AgentTls) -> AgentTls:
            first = replace(state, host_tokens=is_secure)
            if is_secure:
                first = replace(first, required=True, servers_by_token=True, clients_by_token=True)
            else:
                open_until_s = self._runtime.unix_time_s() + self._config.admission_period_s
                first = replace(first, admission=Admission(open_until_s=open_until_s))
            return state if state.roots else replace(first, roots=(self._new_root(None),))

        if not self._store.agent_tls.roots:
            await self.change(created)
            _LOG.info("created the CA for agent certificates")

    @property
    def has_cluster(self) -> bool:
        """True if this server knows an agent CA, from its log or from its last run."""
        return bool(self._store.agent_tls.roots or self._port.trust.roots)

    def _trust(self) -> AgentTrust:
        return trust_of(self._store, self._runtime.unix_time_s(), self._port.given.roots)

    def _new_root(self, former: AgentRoot | None) -> AgentRoot:
        now_s = self._runtime.unix_time_s()
        return agents.create_authority(agents.new_key(), serial_number=self._serial(), now_s=now_s, former=former)

    def _serial(self) -> int:
        return int(self._runtime.new_uuid().replace("-", ""), 16) | 1

    async def change(self, change: Callable[[AgentTls], AgentTls]) -> None:
        """Update the replicated agent TLS state (CA roots, settings, revocations) with compare-and-set.

        `change` is a function from the current state to the new one. Raises Refused if five attempts in a row conflict
        with concurrent updates.
        """
        async with self._changing:
            for _ in range(ATTEMPTS):
                state = self._store.agent_tls
                wanted = change(state)
                if wanted == state:
                    return
                result = await self._apply(AgentTlsSet(wanted, cas_index=state.modify_index))
                if isinstance(result, Applied) and result.ok:
                    return
        raise Refused("the agent CA was modified concurrently; try again")

    # -- joining

    async def join(self, call: JoinCall) -> JoinResponse:
        """Authenticate an agent and issue its certificate.

        If the agent is denied, raises Refused with a message that gives the reason and how to fix it.
        """
        csr = agents.load_request(call.csr_der)
        state = self._store.agent_tls
        if not self.has_cluster:  # new servers at a lost cluster's addresses would otherwise wait for each other
            raise Unreachable("this server belongs to no cluster yet")
        if not state.roots:
            raise NoLeader("the agent CA is not ready yet; try again")
        if not is_node_name(call.node):
            raise Refused(f"{call.node[:64]!r} is not a valid node name")
        async with self._admitting.setdefault(fold(call.node), trio.Lock()):
            try:
                entry = await self._admit(call, csr)
            except Refused as error:
                host = WaitingHost(node=call.node, role=call.role, pin=agents.pin_of(csr), address=call.source)
                if error.code != Code.NEEDS_APPROVAL or self._waiting.add(host, trio.current_time()):
                    text = "denied the certificate request of node %s (role: %s): %s"
                    _LOG.warning(text, call.node[:128], call.role, error)
                raise
        self._waiting.remove(agents.pin_of(csr))
        state, now_s = self._store.agent_tls, self._runtime.unix_time_s()
        now_s = max(now_s, state.revoked.get(call.node, 0.0) + 1.0)
        certificate_pem = agents.sign(
            state.roots[0],
            csr,
            call.role,
            node=call.node,
            datacenter=self._datacenter,
            cluster_id=self._store.cluster_id,
            serial_number=self._serial(),
            now_s=now_s,
            admitted_at_s=now_s,
        )
        if renewal := self._open_renewal():
            renewal.renewed.add(call.node)
        trust = self._trust()
        keys = tuple(self._admissions.keys())
        return JoinResponse(
            certificate_pem,
            trust,
            proof(keys[0], "trust", call.csr_der + encode(trust.roots)) if keys else b"",
            gossip_keys=keys if call.token_id else (),
            seeds=self._seeds() if call.token_id else (),
            external_addresses=self._admissions.external_addresses() if call.token_id else (),
            notice=self._admissions.notice(entry),
        )

    async def rejoin(self, call: RejoinCall) -> RejoinResponse:
        """Return the gossip keys and seeds to an agent with a certificate, which proves that it has its private key."""
        admission, keys, trust = self._store.agent_tls.admission, tuple(self._admissions.keys()), self._trust()
        if not trust.roots:
            raise NoLeader("this server has not loaded the agent CA yet; try again")
        is_approved = any(one.pin and one.node == call.asker.agent for one in self._store.admissions.others.values())
        if keys and not admission.gossip_key and not is_approved:
            return RejoinResponse(trust=trust, is_encrypted=True, gossip_keys=(), seeds=self._seeds())
        return RejoinResponse(trust=trust, is_encrypted=bool(keys), gossip_keys=keys, seeds=self._seeds())

    def is_waiting(self, pin: str) -> bool:
        """Return whether the host with this key has recently asked to join, and needs an approval."""
        return any(host.pin == pin for host in self._waiting.current(trio.current_time()))

    def is_outside(self, call: JoinCheckCall) -> bool:
        """Return whether a client has called an external address, and so cannot be expected to reach gossip ports."""
        is_client = call.role == "client" and bool(call.server_host)
        return (
            is_client
            and bool(self._admissions.external_addresses())
            and not is_own_address(call.server_host, self._seeds())
        )

    def require_admissible(self, call: JoinCheckCall) -> None:
        """Raise Refused unless the join token is valid for this node, and the node's name is available."""
        may_replace = self._tokens.require(call, "").replaces
        if not may_replace and (problem := self._name_check(call.node, "")()):
            raise Refused(problem)

    def _name_check(self, node: str, pin: str) -> Callable[[], str]:
        """Return a function that reports whether the name is in use. A revoked agent in gossip does not hold it."""
        former = self._store.agent_keys.rows.get(fold(node))
        # Read now, because the new key replaces the revoked one before the last check.
        revoked = {former.pin} if former and is_revoked(self._store, node) else set()
        return lambda: name_in_use(
            self._store, (one for one in self._members() if one.tags.get(PIN_TAG) not in revoked), node, pin
        )

    async def _admit(self, call: JoinCall, csr: x509.CertificateSigningRequest) -> AdmissionEntry | None:
        """Check a joining agent's credentials and node name, and record its public key as the owner of that name.

        Return the entry that has admitted it, if it needed one. Raises Refused if it is denied, or the name is in use.
        """
        pin, state, keys = agents.pin_of(csr), self._store.agent_tls, self._store.agent_keys
        is_renewal = bool(call.certificate_pem) and not call.token_id
        if is_renewal and (problem := self._renewal_problem(call, csr, state)):
            raise Refused(problem)
        entry = None if is_renewal else await self._require_entry(call, pin)
        may_replace = is_renewal or (entry is not None and entry.replaces)
        # A server can read every key anyway. Hosts that an address can admit trust each other.
        needs_free_name = not may_replace and call.role == "client" and self._admissions.is_required
        name_problem = self._name_check(call.node, pin) if needs_free_name else lambda: ""
        if problem := name_problem():
            raise Refused(problem)
        former = keys.rows.get(fold(call.node))
        if former is None and len(keys.rows) >= NAMES_MAX and not self._has_expired_key():
            raise Refused(f"{NAMES_MAX} node names were certified within 30 days, which is the limit; reuse a name")
        if entry and entry.kind == "token":
            await self._tokens.spend(call, pin)
        elif entry:
            await self._admissions.record_use(entry, call)
        if not may_replace and (former is None or former.pin != pin):
            await self._owners().clear(call.node)  # a name that has become free is no way to a former host's services
            if former is None:
                self._owners().note_new_agent(call.node)
        await self._set_key(AgentKey(call.node, pin, self._runtime.unix_time_s() + agents.LEAF_LIFE_S))
        if problem := name_problem():  # the previous holder returned while the entry was being committed
            if former is not None:
                await self._set_key(former)
            raise Refused(problem)
        await self._owners().admit(call.node, entry.services if entry else ())
        return entry

    def _has_expired_key(self) -> bool:
        return next(iter(self._store.agent_keys.rows.values())).expires_at_s < self._runtime.unix_time_s()

    async def _set_key(self, key: AgentKey) -> None:
        await self._apply(AgentKeySet(key, self._runtime.unix_time_s()))

    def _seeds(self) -> tuple[str, ...]:
        return tuple(join_address((one.address, one.port)) for one in self._admissions.servers())

    async def _require_entry(self, call: JoinCall, pin: str) -> AdmissionEntry | None:
        """Return the entry that admits a host without a certificate, or None in an open cluster. Raises Refused."""
        invalid_token = None
        if call.token_id:
            try:
                return self._tokens.require(call, pin)
            except Refused as error:  # a member's usual command still has the token that it has used up
                invalid_token = error
        try:
            entry = self._admissions.require_entry(call, pin, fills_vacancy=await self._fills_vacancy(call))
        except Refused as error:
            raise invalid_token or error from None
        if invalid_token and entry is None:
            raise invalid_token
        namesakes = [member for member in self._members() if name_conflict((member,), call.node, pin)]
        # An agent that has lost its data cannot gossip yet, so its former self seems alive for some seconds.
        rivals = [*filter(is_linked, namesakes), *await self._responding(namesakes)] if namesakes else []
        if rival := name_conflict(namesakes if self._admissions.is_required else rivals, call.node, pin):
            raise Refused(rival, code=Code.ALREADY_EXISTS)
        return entry

    def _renewal_problem(self, call: JoinCall, csr: x509.CertificateSigningRequest, state: AgentTls) -> str:
        """Return why a certificate renewal is denied, or "" if it is allowed.

        An expired certificate can be renewed, because its key still proves the agent's identity. Raises Refused
        if the node was revoked or replaced, with the code on which its agent stops its sidecars.
        """
        try:
            former = x509.load_pem_x509_certificate(call.certificate_pem.encode())
        except ValueError as error:
            return f"the agent's previous certificate cannot be read: {error}"
        if former.public_key() != csr.public_key():
            return "the agent's previous certificate is for another key"
        if not agents.is_signed_by(former, tuple(root.certificate_pem for root in state.roots)):
            return "the agent's previous certificate is from another cluster; check the join address and data_dir"
        identity = agents.read_agent(former.public_bytes(agents.DER))
        if (identity.role, identity.node, identity.datacenter) != (call.role, call.node, self._datacenter):
            return f"the previous certificate is for {identity.node}, a {identity.role} of {identity.datacenter}"
        if identity.is_revoked(self._trust()):
            raise Refused(f"{call.node} was revoked: it can rejoin only with a join token", code=Code.NODE_REPLACED)
        if call.role == "client" and self._store.agent_keys.is_displaced(call.node, agents.pin_of(csr)):
            raise Refused(displaced_message(call.node), code=Code.NODE_REPLACED)
        if self._open_renewal() and (call.role != "client" or call.node not in self._running_clients()):
            return "the previous agent CA is being withdrawn, and only running clients may renew its certificates"
        # A stored certificate can be older than the table of keys.
        is_recorded = fold(call.node) in self._store.agent_keys.rows
        return "" if is_recorded else name_conflict(self._members(), call.node, agents.pin_of(csr))

    async def meet(self, call: MeetCall) -> RootExchangeResponse:
        """Serve a remote datacenter's request to exchange the root certificates of the agent CAs.

        Stores the remote roots and returns the local ones. Raises Refused if the remote datacenter cannot be
        authenticated.
        """
        expected = [proof(key, "meet", encode(call.roots)) for key in self._wan_keys()]
        if call.proof and not any(hmac.compare_digest(one, call.proof) for one in expected):
            raise Refused(f"datacenter {call.datacenter} does not have the gossip key of the servers' WAN pool")
        if call.asker.agent == REMOTE_DATACENTER:  # wrapped in an ElsewhereCall, which any client may send
            raise Refused("a datacenter must introduce its CA directly")
        state, other = self._store.agent_tls, OtherDatacenter(call.roots, is_mutual=call.knows_called)
        known = state.datacenters.get(call.datacenter)
        has_certificate = call.asker.agent != ANY_NODE
        if state.guards_servers and not has_certificate and other != known:
            raise _untrusted_error(call.datacenter)
        await self.know(call.datacenter, other)
        others = {name: one.roots for name, one in state.datacenters.items() if one.is_mutual and has_certificate}
        return RootExchangeResponse(self._trust().roots, known is not None, others=others)

    def require_datacenter_token(self, call: FederateCall) -> None:
        """Raise Refused unless the call has a valid join token for its datacenter."""
        token, wanted = self._tokens.find(call.token_id, call.secret), _as_join(call)
        if not is_datacenter_name(call.datacenter) or (token and token.node != wanted.node):
            name = call.datacenter[:64]
            raise Refused(f"the token is not for {name}; create one with `mesh join-token create -secondary {name}`")
        self._tokens.require(wanted, call.cluster_id)

    async def admit_datacenter(self, call: FederateCall) -> None:
        """Use up the join token, and trust the datacenter's agent CA. Raises Refused if either is invalid."""
        self.require_datacenter_token(call)
        _require_certificates(call.datacenter, call.roots)
        await self._tokens.spend(_as_join(call), call.cluster_id)
        await self.vouch(call.datacenter, call.roots)

    async def vouch(self, datacenter: str, roots: tuple[str, ...]) -> None:
        """Trust a datacenter's agent CA, for which a join token, an operator or the primary has vouched."""
        _require_certificates(datacenter, roots)
        other = OtherDatacenter(roots, is_mutual=True)
        await self.change(lambda state: replace(state, datacenters=state.datacenters | {datacenter: other}))

    def trusts(self, datacenter: str) -> bool:
        """Return whether calls to the servers of another datacenter verify their certificates."""
        known = self._store.agent_tls.datacenters.get(datacenter)
        return known is not None and known.is_mutual

    async def set_primary(self, call: SetPrimaryCall) -> None:
        """Name the primary datacenter for all servers. Raises Refused if that datacenter is not trusted."""
        name = call.datacenter
        if not is_datacenter_name(name) or not self._store.agent_tls.roots:
            raise Refused(f"{name[:64]!r} is not a datacenter's name, or this cluster has no agent CA yet")
        if name != self._datacenter and call.roots:
            await self.vouch(name, call.roots)
        elif name != self._datacenter and not self.trusts(name):
            raise Refused(f"this datacenter does not know the CA of {name}; see `mesh tls status`")
        await self.change(lambda state: replace(state, primary=name))

    async def know(self, datacenter: str, other: OtherDatacenter) -> None:
        """Store the root certificates of a remote datacenter's agent CA, so that its servers are trusted.

        Raises Refused if a certificate is invalid, or if the cluster's settings do not allow trusting a new datacenter.
        """
        if not other.roots:
            return  # that datacenter has no agent CA yet
        if self._store.agent_tls.guards_servers and datacenter not in self._store.agent_tls.datacenters:
            raise _untrusted_error(datacenter)
        _require_certificates(datacenter, other.roots)
        await self.change(
            lambda state: (
                replace(state, datacenters={**state.datacenters, datacenter: other})
                if state.roots and datacenter != self._datacenter
                else state
            )
        )

    async def forget(self, datacenter: str) -> bool:
        """Stop trusting the agent CA of a remote datacenter. Return whether it was trusted."""
        was_known = datacenter in self._store.agent_tls.datacenters
        await self.change(
            lambda state: replace(
                state, datacenters={name: one for name, one in state.datacenters.items() if name != datacenter}
            )
        )
        return was_known

    def introduction(self, datacenter: str) -> MeetCall:
        """Build the RPC request that sends the root certificates of the local agent CA to the remote `datacenter`."""
        roots, keys = self._trust().roots, self._wan_keys()
        return MeetCall(
            self._datacenter,
            roots,
            knows_called=datacenter in self._store.agent_tls.datacenters,
            proof=proof(keys[0], "meet", encode(roots)) if keys else b"",
        )

    # -- operator actions

    async def operate(self, action: AgentTlsAction) -> AgentTlsReport:
        """Run an operator's action on the agent CA, such as revoking a certificate, and return the agent TLS status.

        Raises Refused if the action is not possible, and NotFound if an entry to end does not exist.
        """
        match action:
            case ShowAgentTls():
                pass
            case ListAdmissions():
                return replace(self.report(), admissions=self._admissions.in_effect(action.usable_by))
            case AddAdmission():
                await self._admissions.add(action)
            case EndAdmission():
                await self._admissions.end(action.entry_id, is_leaving=action.is_leaving)
                return _NO_REPORT  # a leaving agent has no permission to read one
            case ApproveHost():
                await self._admissions.approve(action)
            case RequireTls():
                await self._require(action)
            case RevokeAgent(node=node, compromised=compromised):
                is_repeated = is_revoked(self._store, node) and fold(node) in self._store.agent_tls.compromised
                await self._revoke(node, is_compromised=compromised)
                if compromised and not is_repeated:  # a revoked node has nothing from a later key
                    await self._mark_compromised(node)
            case RotateAuthority(forget):
                await (self._rotate_and_forget() if forget else self._rotate())
            case RenewServicesRoot():
                await self._renew_services(action)
            case CreateJoinToken():
                return await self._create_token(action)
            case RevokeJoinToken(token_id):
                if (token := self._store.admissions.get(token_id)) is None or token.kind != "token":
                    raise NotFound(f"there is no join token {token_id!r}; `mesh join-token list` shows them")
                await self._admissions.end(token_id)
            case _:
                assert_never(action)
        return self.report()

    async def _revoke(self, node: str, *, is_compromised: bool) -> None:
        """Revoke a node's certificates and admission, and delete its catalog rows and ACL tokens. It is repeatable."""
        if fold(node) == fold(self._node):
            raise Refused(f"{node} is the leader; run `mesh operator raft transfer-leader` first")
        spellings = [one.name for one in self._members() if fold(one.name) == fold(node)]
        if key := self._store.agent_keys.rows.get(fold(node)):
            spellings.append(key.node)  # certificates use the agent's own capitalization
        revoked = dict.fromkeys((node, *spellings), self._runtime.unix_time_s())

        def changed(state: AgentTls) -> AgentTls:
            if not state.admissions_since_s:
                state = replace(state, admissions_since_s=revoked[node])
            return replace(state, revoked=state.revoked | revoked)

        await self.change(changed)
        await self._admissions.end_host(node, is_compromised=is_compromised)
        _LOG.warning("the certificates of %s are revoked", node)
        if spellings and fold(node) in self._store.catalog.nodes:  # a node without an agent needs node:write
            await self._apply(Deregister(node))
        if tokens := (*tokens_of_node(self._store.acl, node), *tokens_of_host(self._store.acl, node)):
            await self._apply(AclDelete("token", tokens))
        await self._owners().clear(node, is_revoked=True)

    async def _mark_compromised(self, node: str) -> None:
        """Record the key that signed a revoked node's service certificates, and the gossip key that it has."""
        if (root := self._store.signing_root()) is None:
            return
        exposed = {fold(node): root.signing_key_id}
        digest = {fold(node): gossip_digest(keys[0])} if (keys := self._admissions.keys()) else {}
        await self.change(
            lambda state: replace(
                state, compromised=state.compromised | exposed, gossip_digests=state.gossip_digests | digest
            )
        )

    def report(self) -> AgentTlsReport:
        """Return the status of TLS between agents: the settings, members, join tokens and revocations."""
        state, signing = self._store.agent_tls, self._store.signing_root()
        active = {signing.signing_key_id} if signing else set()
        old = {root.signing_key_id for root in self._store.roots.rows} - active
        digests = set(map(gossip_digest, self._admissions.keys()))
        now_s, members = self._runtime.unix_time_s(), tuple(map(self._local_member, self._members()))
        entries = [entry for entry in self._store.admissions.others.values() if not entry.has_ended(now_s)]
        uncertified = (member.node for member in members if member.status == "alive" and member.speaks != "certified")
        is_due_to_close = state.admission.stage == Stage.OPEN and not (state.required or state.admission.kept_open_by)
        return AgentTlsReport(
            revocation_gaps=(
                *revocation_gaps(self._store.roots.rows, now_s),
                *legacy_gaps(self._store, self._datacenter, now_s),
            ),
            outage_warnings=tuple(outage_warnings(self._store, uncertified)),
            signed_by_active_ca=tuple(node for node, key in state.compromised.items() if key in active),
            signed_by_old_ca=tuple(node for node, key in state.compromised.items() if key in old),
            knows_gossip_key=tuple(node for node, digest in state.gossip_digests.items() if digest in digests),
            has_authority=bool(state.roots),
            required=state.is_closed or self._port.given.verify_incoming,
            admits_by_address=not self._admissions.is_required,
            has_generated_key=bool(state.admission.gossip_key),
            waiting=self._waiting.current(trio.current_time()),
            approvals=self._unused_approvals([entry for entry in entries if entry.pin]),
            members_to_upgrade=members_to_upgrade(self._store, self._members()) if is_due_to_close else (),
            servers_by_token=state.servers_by_token,
            clients_by_token=state.clients_by_token,
            host_tokens=state.host_tokens,
            gossip_encrypted=state.admission.stage == Stage.CLOSED
            if state.admission.gossip_key
            else bool(self._admissions.keys()),
            members=(*members, *map(self._remote_member, self._others())),
            tokens=tuple(_without_secret(entry) for entry in entries if entry.uses_left),
            revoked=revoked_names(self._store),
            datacenters=tuple(sorted(state.datacenters)),
            roots=trust_of(self._store, self._runtime.unix_time_s()).roots,
        )

    def _local_member(self, member: Member) -> AgentTlsMember:
        described = _describe_member(member)
        return replace(described, speaks="encrypted") if self._admissions.is_unadmitted(member) else described

    def _remote_member(self, server: ServerMember) -> AgentTlsMember:
        known = self._store.agent_tls.datacenters.get(server.datacenter)
        speaks = "certified" if known is not None and known.is_mutual else "encrypted" if server.tls else "plain"
        status = "alive" if server.alive else "left" if server.left else "failed"
        return AgentTlsMember(server.name, server.datacenter, "server", status, speaks)

    async def _require(self, action: RequireTls) -> None:
        if action.required and not self._store.agent_tls.roots:
            raise Refused("the agents have no certificate authority yet; try again when the leader has created it")
        open_ones = [one.node for one in self.report().members if one.speaks != "certified" and one.status == "alive"]
        if action.required and open_ones and not action.force:
            raise Refused(
                f"{len(open_ones)} agents have no certificate and would be locked out: {', '.join(open_ones[:10])}. "
                "Their logs show why; `mesh tls status` lists them all"
            )
        servers, clients = action.servers_by_token, action.clients_by_token
        await self.change(
            lambda state: replace(
                state,
                required=action.required,
                admission=replace(state.admission, kept_open_by="" if action.required else "command"),
                servers_by_token=state.servers_by_token if servers is None else servers,
                clients_by_token=state.clients_by_token if clients is None else clients,
                host_tokens=state.host_tokens if action.host_tokens is None else action.host_tokens,
            )
        )
        lifted: dict[AgentRole, bool | None] = {"server": servers, "client": clients}
        keys = [AdmissionEntry(kind="key", role=role) for role, needs_token in lifted.items() if needs_token is False]
        await self._admissions.change(lambda: (keys, ()))
        if action.host_tokens is False:
            await self._apply(AclDelete("token", tuple(token.accessor for token, _ in host_tokens(self._store.acl))))
        _LOG.warning("agents without a certificate are %s from now on", "refused" if action.required else "allowed")

    async def _rotate(self, on_created: Callable[[AgentRoot], None] = lambda _: None) -> None:
        now_s = self._runtime.unix_time_s()

        def rotated(state: AgentTls) -> AgentTls:
            if not state.roots:
                raise Refused("the agents have no certificate authority yet")
            retired = tuple(
                replace(root, private_key_pem="", cross_pem="", retired_at_s=root.retired_at_s or now_s)
                for root in state.roots
            )
            on_created(root := self._new_root(state.roots[0]))
            return replace(state, roots=(root, *retired))

        await self.change(rotated)
        _LOG.warning("the agents have a new certificate authority; all agents will now renew their certificates")

    async def _rotate_and_forget(self) -> None:
        """Rotate the CA, and drop its old roots once the running clients, which need them to renew, have done so."""

        def begin(root: AgentRoot) -> None:  # before the commit, so that no renewal is missed
            self._renewal = _Renewal(root=root, until=trio.current_time() + RENEWAL_RESUME_S)

        if not self._open_renewal():
            await self._rotate(begin)
        deadline = trio.current_time() + RENEWAL_WAIT_S
        while (renewal := self._open_renewal()) and (waiting := sorted(self._running_clients() - renewal.renewed)):
            if trio.current_time() >= deadline:
                raise Refused(
                    f"the agent CA was rotated, but the old one is still trusted, because {len(waiting)} running "
                    f"agents have not renewed their certificates and would be locked out: {', '.join(waiting[:10])}. "
                    "Run `mesh tls rotate -forget` again, after `mesh tls revoke` for any that does not renew"
                )
            await trio.sleep(RENEWAL_SETTLE_S)
        await trio.sleep(RENEWAL_SETTLE_S)

        def forgotten(state: AgentTls) -> AgentTls:
            if renewal is None or state.roots[0] != renewal.root:
                raise Refused("the old agent CA is still trusted; run `mesh tls rotate -forget` again")
            return replace(state, roots=state.roots[:1])

        await self.change(forgotten)
        self._renewal = None
        _LOG.warning("the agents' previous certificate authority is no longer trusted")

    def _open_renewal(self) -> _Renewal | None:
        found = self._renewal
        return (
            found
            if found and self._store.agent_tls.roots[:1] == (found.root,) and trio.current_time() < found.until
            else None
        )

    def _running_clients(self) -> set[str]:
        """Return the live clients that have a certificate from this CA, rather than from the operator's."""
        keys = self._store.agent_keys.rows
        return {
            one.node
            for one in map(_describe_member, self._members())
            if (one.role, one.status, one.speaks) == ("client", "alive", "certified")
            and (fold(one.node) in keys or not self._port.given.roots)
            and not is_revoked(self._store, one.node)
        }

    def _unused_approvals(self, valid: Sequence[AdmissionEntry]) -> tuple[Approval, ...]:
        keys = (self._store.agent_keys.rows.get(fold(approval.node)) for approval in valid)
        joined = {key.pin for key in keys if key}
        if valid:  # a founding server signs its own certificate, so no key is stored for it
            joined.update(member.tags.get(PIN_TAG, "") for member in self._members())
        return tuple(msgspec.convert(one, Approval, from_attributes=True) for one in valid if one.pin not in joined)

    async def _create_token(self, action: CreateJoinToken) -> AgentTlsReport:
        token, secret = await self._tokens.create(action)
        pin = agents.pin_of(agents.load_pem(self._store.agent_tls.roots[0].certificate_pem))
        external = () if action.is_internal or action.role == "server" else self._admissions.external_addresses()
        text = f"mesh1.{action.role}.{pin}.{token.token_id}.{secret}@{','.join(external or self._server_addresses())}"
        return replace(self.report(), token=text, tokens=(_without_secret(token),))


def _as_join(call: FederateCall) -> JoinCall:
    return JoinCall(b"", datacenter_pattern(call.datacenter), "server", token_id=call.token_id, secret=call.secret)


def _require_certificates(datacenter: str, roots: tuple[str, ...]) -> None:
    for pem in roots:
        with converting_errors(f"datacenter {datacenter} sent a root that is not a valid certificate", Refused):
            agents.load_pem(pem)


def _untrusted_error(datacenter: str) -> Refused:
    """Build the error for a remote datacenter whose CA is not trusted.

    An unauthenticated datacenter must not be trusted, because requests that are forwarded to its servers contain ACL
    tokens.
    """
    return Refused(
        f"the CA of datacenter {datacenter[:64]} is not trusted, and the gossip key alone admits no server. Run "
        "`mesh join-token create -secondary NAME` in the primary, and its output on a server of the secondary"
    )


def _without_secret(token: AdmissionEntry) -> JoinTokenInfo:
    return msgspec.convert(token, JoinTokenInfo, from_attributes=True)


def _describe_member(member: Member) -> AgentTlsMember:
    tags = member.tags
    tls_tag = tags.get(TLS_TAG, "")
    return AgentTlsMember(
        node=member.name,
        datacenter=tags.get("dc", ""),
        role="server" if tags.get("role") == SERVER_ROLE else "client",
        status=member.status,
        speaks="certified" if tls_tag == CERTIFIED else "encrypted" if tls_tag else "plain",
    )
