"""Cluster components that servers and clients share."""

import contextlib
import ssl
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

import trio

from agent.cluster.acl.host_token import HostToken
from agent.cluster.acl.offline import OfflineResolver
from agent.cluster.acl.own_tokens import OwnTokens, WithRecovery
from agent.cluster.acl.resolver import Resolver
from agent.cluster.applicant import Applicant
from agent.cluster.ca.agent_certificate import AgentCertificate, TrustSource, first_shown, load_identity
from agent.cluster.gauges import add_member_gauges, add_process_gauges
from agent.cluster.gossip.driver import GossipDriver
from agent.cluster.gossip.encryption import GossipEncryption
from agent.cluster.gossip.keyring_file import KeyringFile
from agent.cluster.gossip.name_conflicts import NameConflicts
from agent.cluster.gossip.security_tags import security_tags
from agent.cluster.gossip.servers import (
    CERTIFIED,
    CLOCK_TAG,
    ENCRYPTED,
    PIN_TAG,
    TLS_TAG,
    ServerList,
    ServerMember,
    other_datacenter,
    parse_server,
    release_problem,
    retention_s,
)
from agent.cluster.state.backend import Backend
from agent.cluster.state.coordinates import CoordinateSender
from agent.cluster.state.follow import CurrentIndex, Settle
from agent.cluster.state.guard import AuthorizerLookup, Guard
from agent.cluster.state.open_requests import OpenRequests
from agent.cluster.state.overload import OverloadProtection
from agent.common.config import AgentConfig
from agent.common.config.moved_address import is_lost
from agent.common.config.values import RpcTls
from agent.common.parsing.pem_files import load_cas, load_chain, read_pem
from agent.common.rpc import RpcPool
from agent.common.rpc.caller import Caller
from agent.common.rpc.calls import IS_PROBE, AgentTlsCall, EndAdmission
from agent.common.rpc.port_tls import ConfiguredTls, Peer, PortTls, Shown
from agent.common.telemetry import Metrics
from agent.system.cluster_time import ClusterRuntime, ClusterTime
from agent.system.net.addresses import Address
from agent.system.net.shared_port import SharedPort
from agent.system.runtime import Runtime
from mesh.acl.usage import Usage
from mesh.ca.agents import load_pem, pin_of
from mesh.diagnosis.causes import as_caused
from mesh.errors import LimitExceeded, MeshError
from mesh.gossip.config import GossipConfig
from mesh.gossip.events import GossipEvent, MemberFailed
from mesh.gossip.members import Member
from mesh.model.security.admissions import host_id
from mesh.model.security.agent_tls import AgentTrust
from mesh.state.store import Store
from mesh.subscriptions.messages import Report

if TYPE_CHECKING:  # only servers have one
    from agent.cluster.gossip.wan import WanPool

GOSSIP_LEAVE_DEADLINE_S = 4.0
END_ADMISSION_DEADLINE_S = 2.0  # a leave must also work without a leader
JOIN_ERROR_CHARS_MAX = 1000  # the error has a part for each address, and an agent may try hundreds


async def _without_proxies(_current_index: CurrentIndex) -> Report:
    return Report()


class Cluster:
    """The base class of a server's and a client's cluster components, with the server list and RPC connections.

    Each subclass must create the attributes `gossip` and `backend`.
    """

    gossip: GossipDriver
    wan: WanPool | None = None
    acl: Resolver
    host_token: HostToken
    authorizers: AuthorizerLookup
    open_requests: OpenRequests
    guard: Guard
    _own_certificate: AgentCertificate
    applicant: Applicant
    suspension = ""
    """The reason why this server takes no part in its cluster for now (see `agent.server.suspended`)."""
    _gossip_class = GossipDriver

    def __init__(
        self, config: AgentConfig, runtime: Runtime, metrics: Metrics, *, node_id: str, gossip: GossipConfig
    ) -> None:
        self.node_id = node_id
        self.settle: Settle = _without_proxies
        self.audit: Callable[[str, object], None] = lambda _type, _payload: None  # writes to the audit log
        self.is_replica = config.read_replica
        self.servers = ServerList(config.datacenter, runtime.random_source("servers"))
        self._config = config
        self._metrics = metrics
        self._gossip_config = gossip
        self._keys = KeyringFile(config.keyring_folder, "local", config.gossip_key)
        self.time = ClusterTime(runtime.unix_time_s)
        self.time.changes.add(self._publish_clock)
        self.runtime = ClusterRuntime(runtime, self.time)
        self.tokens = OwnTokens(
            config.acl.tokens, data_dir=config.data_dir, is_kept=config.acl.enable_token_persistence
        )
        self._saved = load_identity(config.identity_folder)
        self.seeds = self._saved.seeds
        self.port = PortTls(
            first_shown(self._saved, config.node_name, runtime.unix_time_s()),
            AgentTrust(required=True) if config.bootstrap_secure and not self._saved.trust.roots else self._saved.trust,
            datacenter=config.datacenter,
            unix_time_s=self.time.unix_time_s,
            find=self._find_peer,
            vouched=self._saved.vouched,
            key_folder=config.identity_folder,
            given=load_configured_tls(config.tls_internal_rpc),
        )
        self.grpc_tls_port = SharedPort()  # of xDS and peering
        self.servers.subscribe(self.port.tell)
        self.servers.rejected.additions.add(self.port.tell)
        self.port.release_problem = self._release_problem
        self._pool = RpcPool(
            runtime.random_source("rpc"),
            on_time=self._receive_time,
            on_host_time=self._receive_host_time,
            tls=self.port,
            is_server=config.server,
            is_local=lambda address: self.servers.at(address) is not None,
        )
        self._subscribers: list[Callable[[GossipEvent], None]] = [self.servers.handle_event]
        self.overload = OverloadProtection(
            config.limits.overload_mode, metrics, lambda who: self.authorizers.known(who)
        )
        add_process_gauges(metrics)
        add_member_gauges(metrics, self.members, config.datacenter)
        metrics.gauge("consul.serf.member.count", lambda: float(self.size()))
        metrics.gauge("consul.memberlist.health.score", lambda: float(self.gossip.statistics()["health_score"]))
        metrics.gauge("consul.serf.queue.Intent", lambda: float(self.gossip.statistics()["intent_queue"]))
        metrics.gauge("mesh.clock.offset_seconds", lambda: self.time.ahead_s)
        metrics.gauge("mesh.gossip.refused", lambda: float(sum(self.gossip.counters.values())))

    def _set_up_acls(self, resolver: Resolver, store: Store) -> None:
        """Create the components that enforce ACLs, using `resolver` to look up tokens.

        `store` is the agent's copy of the replicated state, which is empty on client agents.
        """
        node = self._config.node_name
        self.host_token = HostToken(
            resolver, node, self._config.data_dir, is_enabled=lambda: self.port.trust.host_tokens
        )
        self.port.subscribe(self.host_token.check_soon)
        self.acl = WithRecovery(OfflineResolver(resolver, self.host_token.fallback()), self.tokens, node)
        self.authorizers = AuthorizerLookup(self.acl, Usage(IS_PROBE.get), default_token=lambda: self.tokens.default)
        self.guard = Guard(store, self.authorizers, key_lists=self._config.acl.enable_key_list_policy)
        self.open_requests = OpenRequests(self.authorizers)
        self.tokens.changes.add(self.open_requests.acls_changed)

    def _acl_status(self) -> str:
        """Return "enabled" or "disabled", the ACL status that /v1/agent/self reports."""
        return "disabled" if self.acl.mode == "off" else "enabled"

    def _clock(self) -> dict[str, str]:
        """Return the `clock_behind_s` statistic: the seconds by which this host's clock is behind the servers' clocks.

        Small offsets are reported as 0.
        """
        return {"clock_behind_s": f"{self.time.ahead_s:.0f}"}

    def join_statistics(self) -> dict[str, str]:
        """Return the `join` section of /v1/agent/self: why the latest join failed, and why the agent is no member."""
        error = self.applicant.problem or as_caused(self.gossip.join_error) or self.applicant.denial
        return {
            "last_error": str(error)[:JOIN_ERROR_CHARS_MAX],
            "cause": error.cause if error else "",
            "next_step": error.subject,
            "has_gossip_key": str(bool(self.gossip_keys())).lower(),
            "name_taken": str(self._name_conflicts.is_name_taken).lower(),
            "rejected": str(self.is_rejected()).lower(),
            "missing_address": self._config.bind_address if is_lost(self._config.bind_address) else "",
            "suspension": self.suspension,
        }

    def _own_certificate_dates(self) -> dict[str, str]:
        """Return this agent's certificate statistics for /v1/agent/self, or {} if the certificate is self-signed.

        `not_after` is the expiry time, and `is_given` is "true" if the operator provided the certificate.
        """
        shown = self.port.shown
        if not shown.is_certified:
            return {}
        until = load_pem(shown.chain_pem).not_valid_after_utc
        return {"not_after": until.isoformat(), "is_given": str(self.port.given.shown is not None).lower()}

    def _server_at(self, address: Address) -> ServerMember | None:
        return self.servers.at(address)

    def _find_peer(self, address: Address) -> Peer | None:
        server = self._server_at(address)
        if server is None:
            return None
        is_own = server.datacenter == self._config.datacenter
        name = server.name if is_own else server.name.removesuffix(f".{server.datacenter}")
        return Peer(name, server.datacenter, server.tls == CERTIFIED, server.pin)

    def _release_problem(self, caller: Caller, host: str) -> str:
        """Return the reason to reject an RPC caller at the IP address `host` that is known to be too old, or ""."""
        if caller.node:
            return self.servers.rejected.reason_for(caller.datacenter, caller.node)
        if not (reason := self.servers.rejected.reason_at(host)):
            return ""
        members = self.members() + (self.wan.gossip.members() if self.wan else ())
        is_shared = any(member.address == host and member.status == "alive" for member in members)
        return "" if is_shared else reason

    def _tls_tags(self) -> dict[str, str]:
        """Return the gossip tags with this agent's key fingerprint and whether a CA signed its certificate."""
        shown = self.port.shown
        return {TLS_TAG: CERTIFIED if shown.is_certified else ENCRYPTED, PIN_TAG: pin_of(load_pem(shown.chain_pem))}

    def _certificate(self, source: TrustSource) -> AgentCertificate:
        config = self._config
        self._metrics.count("mesh.certificate.renewal_failures", 0, kind="agent")
        return AgentCertificate(
            self.port,
            source,
            self._saved,
            node=config.node_name,
            role="server" if config.server else "client",
            datacenter=config.datacenter,
            folder=config.identity_folder,
            unix_time_s=self.time.unix_time_s,
            rng=self.runtime.random_source("agent-certificate"),
            gossip_keys=self.gossip_keys,
            tell=lambda: self.gossip.set_tags({**self.gossip.local_member().tags, **self._tls_tags()}),
            on_failure=lambda: self._metrics.count("mesh.certificate.renewal_failures", kind="agent"),
        )

    def _make_applicant(self, stored_key: Callable[[], bytes], has_own_authority: Callable[[], bool]) -> Applicant:
        return Applicant(
            self._config,
            self.runtime.random_source("admission"),
            gossip=self.gossip,
            servers=self.servers,
            pool=self._pool,
            port=self.port,
            certificate=self._own_certificate,
            encryption=GossipEncryption(self.gossip, self._keys, self.port, self.publish_tag, stored_key),
            has_own_authority=has_own_authority,
        )

    async def join(self, address: str) -> None:
        """Join the LAN pool of the agent at an address that an operator has named. Raises MeshError."""
        self.applicant.operators_joins += 1
        try:
            await self.gossip.join([address])
        finally:
            self.applicant.operators_joins -= 1

    def reload_certificate(self, files: RpcTls) -> None:
        """Reread the certificate files configured in `tls.internal_rpc`. Raises ConfigError if one is unusable."""
        if files != RpcTls():
            self.port.change(given=load_configured_tls(files))

    def is_rejected(self) -> bool:
        """Return whether the servers reject this agent because it was revoked or replaced. Expiry does not count."""
        return (self._pool.is_rejected and not self.port.has_expired()) or self._own_certificate.is_withdrawn

    def has_leader(self) -> bool:
        """Return whether this agent receives the cluster's current state, as far as it knows."""
        return self.servers.preferred() is not None

    def lag_s(self) -> float:
        """Return the seconds by which this agent may be behind the cluster's state, while `has_leader` is true."""
        return 0.0

    def are_acls_enforced(self) -> bool:
        """Return whether ACLs were enforced when a server last reported it, also before a restart."""
        return self.acl.mode == "deny"

    def is_cut_off(self) -> bool:
        """Return whether gossip lacks the members that this agent needs, so that it should dial those it knew."""
        if not self._config.server:
            return self.servers.preferred() is None
        others = (member for member in self.gossip.members() if member.name != self._config.node_name)
        return not (self.has_leader() and any(member.status == "alive" for member in others))

    def gossip_keys(self) -> tuple[bytes, ...]:
        """Return the gossip keys, primary first, or () if gossip is unencrypted."""
        keyring = self.gossip.keyring
        return () if keyring is None else tuple(keyring.keys)

    def _receive_time(self, server: Address, unix_time_s: float) -> None:
        self.time.hear(server, unix_time_s)

    def _receive_host_time(self, server: Address, unix_time_s: float) -> None:
        """Do nothing, since only servers compare their clocks."""

    def _publish_clock(self) -> None:
        """Publish this host's clock offset in gossip, so that `mesh check` finds it from any host."""
        self.publish_tag(CLOCK_TAG, f"{self.time.ahead_s:.0f}" if self.time.ahead_s else "")

    def publish_tag(self, name: str, value: str) -> None:
        """Set a gossip tag if there is room for it. An empty value removes it."""
        tags = dict(self.gossip.local_member().tags)
        if tags.pop(name, "") != value:
            with contextlib.suppress(LimitExceeded):
                self.gossip.set_tags(tags | ({name: value} if value else {}))

    async def end_admission(self, ask: Callable[[AgentTlsCall], Awaitable[object]]) -> None:
        """End the entry by which this host's name and address could return, before it leaves for good."""
        action = EndAdmission(entry_id=host_id(self._config.node_name), is_leaving=True)
        with trio.move_on_after(END_ADMISSION_DEADLINE_S), contextlib.suppress(MeshError):
            if self.port.trust.admits_by_address:
                await ask(AgentTlsCall(action))

    def subscribe(self, callback: Callable[[GossipEvent], None]) -> None:
        """Register a callback for every gossip event. It must not raise or block."""
        self._subscribers.append(callback)

    def _make_gossip(self, tags: dict[str, str]) -> GossipDriver:
        config = self._config
        port = config.ports.serf_lan
        gossip = self._gossip_class(
            name=config.node_name,
            bind=(config.gossip_bind("lan"), port),
            advertise=(config.advertise_address, port),
            tags=tags | security_tags(config),
            config=self._gossip_config,
            keys=self._keys.keys,
            rng=self.runtime.random_source("gossip"),
            on_event=self._on_gossip,
            admit=other_datacenter(config.datacenter),
            admit_member=release_problem,
            retention=retention_s,
            keep_keys=self._keys.save,
        )
        self._name_conflicts = NameConflicts(gossip)
        self.subscribe(self._name_conflicts.handle_event)
        return gossip

    async def _send_coordinates(self, backend: Backend) -> None:
        if self._config.disable_coordinates:
            return
        sender = CoordinateSender(
            backend,
            self.runtime.random_source("coordinates"),
            node=self._config.node_name,
            coordinate=self.gossip.coordinate,
            pool_size=self.size,
        )
        await sender.run()

    def _on_gossip(self, event: GossipEvent) -> None:
        self._metrics.count(f"consul.serf.events.{type(event).__name__}")
        if isinstance(event, MemberFailed):
            server = parse_server(event.member, self._config.datacenter)
            if server is not None:
                self._pool.drop(server.address)  # a frozen host keeps its connections open
        for callback in self._subscribers:
            callback(event)

    def members(self) -> tuple[Member, ...]:
        """Return the members that this agent knows without asking a server."""
        return self.gossip.members()

    async def all_members(self, name: str = "") -> tuple[Member, ...]:
        """Return all members, or at least the one with `name`. Raises MeshError if that needs a server, in vain."""
        del name
        return self.members()

    def size(self) -> int:
        """Return the approximate number of members, by which periodic work is paced."""
        return len(self.members())

    def local_member(self) -> Member:
        """Return this agent's gossip member record."""
        return self.gossip.local_member()


def load_configured_tls(files: RpcTls) -> ConfiguredTls:
    """Read the configured certificate, key and CA files. Raises ConfigError naming an unusable file."""
    shown, context = None, ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    load_cas(context, files.ca_file, files.ca_path, "tls.internal_rpc.ca_file")
    if files.cert_file:
        load_chain(context, files.cert_file, files.key_file, "tls.internal_rpc")
        chain, key = (
            read_pem(files.cert_file, "CERTIFICATE"),
            read_pem(files.key_file or files.cert_file, "PRIVATE KEY"),
        )
        shown = Shown(chain, key, is_certified=True)
    return ConfiguredTls(
        shown,
        tuple(map(ssl.DER_cert_to_PEM_cert, context.get_ca_certs(binary_form=True))),
        verify_incoming=files.verify_incoming,
        verify_outgoing=files.verify_outgoing or files.verify_server_hostname,
        verify_role=files.verify_server_hostname,
        certifies_clients=files.allow_tls,
    )
