"""The steps from a member's address to a certificate and the gossip key, and from one cluster to another.

1. A join fails because the two agents have different gossip keys. They exchange greetings, which are not encrypted.
2. A member's greeting has the servers' addresses. The new host requests its certificate there, as with a join token.
3. With that certificate, it requests the gossip key. A member that has missed the key needs only this step.

If the member began the join, it sends a second greeting with a voucher for the new host's public key.

An agent belongs to the cluster whose CA it trusts. It gives that trust up only in `_contact`: for servers that have
replaced its own on the same machine, or for an operator's `mesh join ADDRESS`. A join token moves it at its start
(`agent.cluster.joining`).

`mesh.ca.admission` decides whom a cluster admits, and `agent.server.ca.closing` closes it to all others.
"""

import logging
import random
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

import msgspec
import trio

from agent.cluster.ca.agent_certificate import AgentCertificate, JoinSender
from agent.cluster.gossip.driver import GossipDriver
from agent.cluster.gossip.encryption import GossipEncryption
from agent.cluster.gossip.last_run import saved_servers
from agent.cluster.gossip.servers import CERTIFIED, JOIN_TOKEN_ADVICE, WAN_POOL, ServerList
from agent.common.config import AgentConfig
from agent.common.config.interfaces import place_of_peer
from agent.common.rpc.calls import JoinCall, JoinResponse, RejoinCall, TrustCall
from agent.common.rpc.pool import RpcPool, call_once
from agent.common.rpc.port_tls import PortTls
from agent.system.logs.repeats import OnceLog
from agent.system.net.addresses import Address, join_address, split_address
from agent.system.net.endpoints import resolve
from agent.system.tasks.backoff import Backoff
from mesh.ca.agents import proof
from mesh.diagnosis.causes import Cause, Caused, as_caused
from mesh.errors import Code, MeshError, Refused, Unreachable
from mesh.gossip.links import is_linked
from mesh.gossip.stream import GREETING_SERVERS_MAX, Greeting
from mesh.model.security.agent_tls import Stage

_LOG = logging.getLogger("mesh.agent")

CALL_S: Final = 10.0  # longer than a server holds a call during an election
RETRY_S_MIN, RETRY_S_MAX = 0.25, 3.0  # a host joins this soon after its approval
NAMED_S: Final = 5.0  # how long a join waits for the host that it has named
NAMED_POLL_S: Final = 0.1
_CAUSES: Final[dict[str, Cause]] = {Code.NEEDS_APPROVAL: Cause.NEEDS_APPROVAL, Code.NEEDS_TOKEN: Cause.GOSSIP_KEY}


class _Lead(msgspec.Struct, frozen=True, kw_only=True):
    """The RPC addresses of a cluster's servers, and what entitles this agent to join them."""

    servers: tuple[Address, ...]
    voucher: bytes = b""
    may_move: bool = False  # the agent may give up its own cluster for this one


class Applicant:
    """The part of an agent that obtains its admission, and that refers other hosts to the servers.

    `has_own_authority` returns whether this agent is a server that has its cluster's CA, or is about to create it.
    """

    def __init__(
        self,
        config: AgentConfig,
        rng: random.Random,
        *,
        gossip: GossipDriver,
        servers: ServerList,
        pool: RpcPool,
        port: PortTls,
        certificate: AgentCertificate,
        encryption: GossipEncryption,
        has_own_authority: Callable[[], bool],
    ) -> None:
        self._config = config
        self._rng = rng
        self._gossip = gossip
        self._servers = servers
        self._pool = pool
        self._port = port
        self._certificate = certificate
        self._encryption = encryption
        self._has_own_authority = has_own_authority
        self._server_hosts = {host for host, _ in saved_servers(config.data_dir)}
        self._pending: _Lead | None = None
        self._has_work = trio.Event()
        self._turn = trio.Lock()
        self._other_cluster = Caused("")
        self._once = OnceLog(_LOG)
        self.denial = Caused("")
        """The reason for which a server has last denied this agent, until one admits it."""
        self.operators_joins = 0
        """The number of `mesh join` commands in flight."""
        self._inquiries = 0
        gossip.answer_greeting = self._answer_greeting
        gossip.resolve_key_mismatch = self._resolve_key_mismatch
        gossip.expects_other_keys = lambda: port.trust.has_generated_key or certificate.is_kept_waiting
        port.subscribe(self._handle_change)
        pool.foreign_server_found.add(self._log_replaced_servers)

    @property
    def has_found_cluster(self) -> bool:
        """True while an existing cluster may admit this agent, which then must not found another."""
        return self._inquiries > 0 or self._certificate.is_kept_waiting

    @property
    def problem(self) -> Caused:
        """The reason why this agent cannot use the servers that it has found, or "". Its subject is the fix."""
        if command := self._certificate.approval_command:
            text = "this agent has found its cluster, and joins by itself once it is approved"
            return Caused(text, Cause.NEEDS_APPROVAL, f"on a server, run: {command}")
        return self._other_cluster or self._replaced_servers()

    def _replaced_servers(self) -> Caused:
        """Return the problem of a client whose servers were all rebuilt, while gossip still lists them as alive."""
        own = self._own_servers()
        are_replaced = bool(own) and self._pool.foreign_servers.issuperset(own)
        if self._config.server or not are_replaced or self._are_local(own):  # a client follows those by itself
            return Caused("")
        return self._other_cluster_problem(min(own))

    def _log_replaced_servers(self) -> None:
        if problem := self._replaced_servers():
            text = f"{problem}; {problem.subject}"
            self._once.log(text, logging.ERROR, "%s", text)

    def _handle_change(self) -> None:
        if own := self._own_servers():
            self._server_hosts, self._other_cluster = {host for host, _ in own}, Caused("")
        self._encryption.follow()
        if self._encryption.lacks_key:
            self._has_work.set()

    def _own_servers(self) -> tuple[Address, ...]:
        certified = (server for server in self._servers.all() if server.alive and server.tls == CERTIFIED)
        return tuple(server.address for server in certified if self._servers.serves(server))

    # -- greetings

    def _referral(self) -> tuple[str, ...]:
        trust = self._port.trust
        if not trust.roots or (trust.needs_tokens and self._encryption.keys and not trust.has_generated_key):
            return ()
        return tuple(map(join_address, self._own_servers()[:GREETING_SERVERS_MAX]))

    def _answer_greeting(self, greeting: Greeting) -> Greeting:
        has_keys = bool(self._encryption.keys)
        if not has_keys and greeting.pool == self._config.datacenter and (servers := self._others_in(greeting)):
            awaited = self._pending.servers if self._pending and self._certificate.approval_command else servers
            if set(servers) & set(awaited):  # no other cluster takes a host that waits for its approval
                self._retry_later(
                    _Lead(servers=tuple(one for one in servers if one in awaited), voucher=greeting.voucher)
                )
        pin = "" if has_keys else self._certificate.pin
        return Greeting(pool=self._config.datacenter, servers=self._referral(), pin=pin)

    def _others_in(self, greeting: Greeting) -> tuple[Address, ...]:
        own = (self._config.advertise_address, self._config.ports.server) if self._config.server else None
        addresses = [address for address in map(split_address, greeting.servers) if address and address != own]
        return tuple(self._rng.sample(addresses, len(addresses)))

    async def _greet(self, endpoint: Address, greeting: Greeting | None = None) -> Greeting:
        """Return an agent's greeting, or an empty one. Raises Refused if the agent is in another kind of pool."""
        reply = await self._gossip.greet(endpoint, greeting or Greeting())
        if reply.pool == WAN_POOL:
            raise Refused(Caused("this port is for WAN pools; specify the LAN port, or add -wan", Cause.WAN_PORT))
        if reply.pool not in ("", self._config.datacenter):
            text = f"Member '{self._config.node_name}' part of wrong datacenter '{self._config.datacenter}'"
            raise Refused(Caused(text, Cause.WRONG_DATACENTER))
        return reply

    async def _resolve_key_mismatch(self, endpoint: Address, is_named: bool) -> bool:  # noqa: FBT001 - a callback
        """Return whether this agent or the one at `endpoint` now has the other's key. Raises MeshError."""
        keys, trust = self._encryption.keys, self._port.trust
        if keys and not trust.roots and not self._port.shown.is_certified:
            return False  # only a cluster with the configured key may admit this agent
        self._inquiries += 1
        try:
            greeting = await self._greet(endpoint)
            is_cut_off = not self._config.server and self._servers.preferred() is None
            missed_stage = trust.has_generated_key and trust.stage < Stage.CLOSED
            if (servers := self._others_in(greeting)) and (not keys or is_cut_off or missed_stage):
                is_replacement = is_cut_off and (not self._server_hosts or endpoint[0] in self._server_hosts)
                may_move = is_replacement and self._are_local((endpoint, *servers))
                await self._pursue(_Lead(servers=servers, may_move=may_move), known_keys=keys)
                return True
        finally:
            self._inquiries -= 1
        if greeting.pin and not greeting.servers and trust.has_generated_key and self._referral():
            if is_named and (self.operators_joins or not trust.revoked):  # `retry_join` may still name a revoked host
                return await self._vouch_for(endpoint, greeting.pin)
            # A member that has lost its data may have no seed address, and can then ask for an approval.
            await self._greet(endpoint, Greeting(pool=self._config.datacenter, servers=self._referral()))
        if greeting.servers and trust.has_generated_key:
            raise Refused(Caused("that agent belongs to another cluster, or has an old gossip key", Cause.GOSSIP_KEY))
        return False

    async def _vouch_for(self, endpoint: Address, pin: str) -> bool:
        if not (keys := self._encryption.keys):
            return False
        voucher = proof(keys[0], "named", pin.encode())
        await self._greet(endpoint, Greeting(pool=self._config.datacenter, servers=self._referral(), voucher=voucher))
        with trio.move_on_after(NAMED_S):
            while (await self._greet(endpoint)).pin:  # noqa: ASYNC110 - another host's state
                await trio.sleep(NAMED_POLL_S)
            return True
        raise Refused(Caused("that host is not admitted yet; `mesh check` there shows why", Cause.JOIN_REJECTED))

    @staticmethod
    def _are_local(addresses: Sequence[Address]) -> bool:
        return all(place_of_peer(host) == "machine" for host, _ in addresses)

    # -- moves

    async def follow_successor(self, servers: Sequence[Address]) -> None:
        """Contact the servers that have replaced this agent's own in its gossip pool."""
        with suppress(MeshError):  # `problem` reports it
            await self._pursue(_Lead(servers=tuple(servers), may_move=self._are_local(servers)))

    async def move_to(self, address: str) -> None:
        """Give up this client's cluster if the member at `address` is in another. Raises MeshError."""
        if not self._port.trust.roots:
            return
        is_link = is_linked(self._gossip.local_member())
        port = self._config.ports.server if is_link else self._gossip.address[1]
        for endpoint in await resolve(address, default_port=port, timeout_s=CALL_S):
            if servers := (endpoint,) if is_link else self._others_in(await self._greet(endpoint)):
                with suppress(Unreachable):  # a join is still of use if no server responds
                    await self._pursue(_Lead(servers=servers, may_move=True))
                return

    # -- requests to the servers

    async def run(self) -> None:
        """Repeat the request of a host that waits, and fetch a key that the cluster generates, until cancelled."""
        self._handle_change()
        backoff = Backoff(RETRY_S_MIN, RETRY_S_MAX, self._rng)
        while True:
            lead = self._pending or (_Lead(servers=self._own_servers()) if self._encryption.lacks_key else None)
            if lead is None or self._gossip.local_member().status != "alive":
                await self._has_work.wait()
                self._has_work = trio.Event()
                continue
            try:
                if seeds := await self._pursue(lead):
                    await self._gossip.rejoin(seeds)
                backoff.reset()
            except MeshError as error:
                _LOG.debug("this agent is not admitted yet: %s", error)
                await backoff.sleep()

    def _retry_later(self, lead: _Lead) -> None:
        self._pending = lead
        self._has_work.set()

    async def _pursue(self, lead: _Lead, known_keys: tuple[bytes, ...] | None = None) -> tuple[str, ...]:
        """Contact the servers in turn. Return the gossip addresses that this agent still has to join.

        Do nothing if another task has replaced the `known_keys`. Raises MeshError with the cause of the failure.
        """
        async with self._turn:
            if known_keys not in (None, self._encryption.keys):
                return ()
            errors: list[MeshError] = []
            for server in lead.servers:
                try:
                    seeds = await self._contact(server, lead)
                except MeshError as error:
                    errors.append(error)
                else:
                    self._pending, self._other_cluster, self.denial = None, Caused(""), Caused("")
                    return seeds
            raise self._failure(lead, errors)

    def _failure(self, lead: _Lead, errors: Sequence[MeshError]) -> MeshError:
        """Return the most telling of the servers' errors, and plan a retry if this agent only has to wait."""
        errors = sorted(errors, key=lambda one: (one.code != Code.NEEDS_APPROVAL, isinstance(one, Unreachable)))
        error = errors[0] if errors else Unreachable("no server is known")
        if error.code in (Code.NEEDS_APPROVAL, Code.NO_LEADER, Code.ALREADY_EXISTS):
            self._retry_later(lead)
        elif self._pending == lead:
            self._pending = None
        if not isinstance(error, Refused):
            return Unreachable(f"no server could admit this agent: {error}")
        if (cause := as_caused(error).cause) == Cause.OTHER:
            cause = _CAUSES.get(error.code, Cause.JOIN_REJECTED)
        self.denial = Caused(str(error), cause)
        # A join that reaches another new server succeeds, and logs nothing.
        if self._config.server or cause in (Cause.NEEDS_APPROVAL, Cause.OTHER_CLUSTER):
            self._once.log(str(error), logging.ERROR, "%s", str(error))
        return Refused(self.denial, code=Code.JOIN_REJECTED)

    async def _contact(self, server: Address, lead: _Lead) -> tuple[str, ...]:
        port = self._port
        was_member = port.shown.is_certified and bool(self._own_servers())
        try:
            return await self._return_to(server, lead.voucher, is_member=was_member)
        except Unreachable:
            if not port.trust.roots:
                raise
            theirs = await call_once(TrustCall(), server, port.without_trust(), self._rng, timeout_s=CALL_S)
            is_own = bool(set(theirs.roots) & set(port.trust.roots))
            if not theirs.roots or (is_own and (port.given.shown or self._config.server)):
                raise
        if is_own:  # the certificate has expired by the server's clock, or the renewal reveals a revocation
            await self._certificate.obtain(self._caller(server, port.without_certificate()))
            return await self._return_to(server, b"", is_member=was_member)
        if self._config.server or port.trust.needs_tokens or port.given.shown or not lead.may_move:
            problem = self._other_cluster = self._other_cluster_problem(server)
            raise Refused(Caused(f"{problem}; {problem.subject}", Cause.OTHER_CLUSTER))
        former_id = port.trust.cluster_id
        await self._certificate.obtain(self._caller(server, port.without_trust()), is_move=True)
        text = "the servers of cluster %s are gone: this agent now belongs to cluster %s"
        _LOG.warning(text, former_id, port.trust.cluster_id)
        return await self._return_to(server, b"", is_member=False)

    async def _return_to(self, server: Address, voucher: bytes, *, is_member: bool) -> tuple[str, ...]:
        """Obtain a certificate if this agent has none that is valid, and then the cluster's gossip keys."""
        port = self._port
        if not port.given.shown and (not port.shown.is_certified or port.has_expired()):
            if self._has_own_authority():
                raise Unreachable("this server has founded a cluster of its own")
            await self._certificate.obtain(self._caller(server, port.copy()), voucher=voucher)
        welcome = await call_once(RejoinCall(), server, port.copy(), self._rng, timeout_s=CALL_S)
        self._certificate.offer_trust(welcome.trust)
        keys = self._encryption.keys
        may_replace = not keys or not self._config.server  # the servers' keys are the reference
        has_other_keys = welcome.gossip_keys and welcome.gossip_keys != keys
        drops_keys = keys and not welcome.is_encrypted and not self._config.gossip_key
        if may_replace and (has_other_keys or drops_keys) and not is_linked(self._gossip.local_member()):
            if not is_member:  # any host may have joined the pool that this agent had so far
                self._gossip.forget_members()
            self._encryption.take(welcome.gossip_keys)
        return () if is_member else welcome.seeds

    def _caller(self, server: Address, port: PortTls) -> JoinSender:
        async def send(call: JoinCall) -> JoinResponse:
            return await call_once(call, server, port, self._rng, timeout_s=CALL_S)

        return send

    def _other_cluster_problem(self, server: Address) -> Caused:
        if self._config.server:
            step = "if this server is to join it, stop it, move its data directory elsewhere, and start it again"
        elif self._port.given.shown:
            step = f"to move this host there, move its data directory elsewhere, and {JOIN_TOKEN_ADVICE}"
        elif self._port.trust.needs_tokens:
            use = "run `mesh join TOKEN`" if self._config.is_installed else "restart its agent with `-join-token TOKEN`"
            create = f"`mesh join-token create -replace -node {self._config.node_name}`"
            step = f"to move this host there with its services, {use}; on that server, {create} prints the token"
        else:
            step = f"to move this agent there, run `mesh join {server[0]}`"
        text = f"the server at {server[0]} belongs to another cluster than this agent, as after a rebuild"
        return Caused(text, Cause.OTHER_CLUSTER, step)
