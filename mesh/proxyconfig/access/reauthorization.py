"""The agent's decision about the connections of a replaced worker: which of them the current rules end, and when.

It rebuilds the callers and requests from the worker's list, and applies the code that a current worker applies to its
own (`open_calls`, `mesh.filters.access`). A delay runs in the worker, so it also ends while the agent is down.
"""

from collections.abc import Callable, Collection, Iterable, Iterator
from functools import cached_property, lru_cache, partial

from mesh.authz import Verdict
from mesh.authz.rules import claims_in
from mesh.ca.holders import is_revoked, latest_epochs
from mesh.errors import InvalidIdentity
from mesh.filters.access import ExplainedAccess, provider_names
from mesh.http.head import Origin, RequestHead
from mesh.jwt.tokens import InvalidJwt
from mesh.model.security.claims import VerifiedClaims
from mesh.model.security.users import UserRef
from mesh.names import OtherHostRef, ServiceRef
from mesh.proxy.connections.peer_trust import PeerTrust
from mesh.proxy.routing.external_match import PortHosts, may_stay_outside
from mesh.proxy.routing.route_matching import compile_routes
from mesh.proxy.sidecar_config import SidecarConfig, WorkerConfig
from mesh.proxy.verbatim import is_tunnel
from mesh.proxy.workers.open_connections import (
    DENIED,
    DENIED_BY_ENVOY,
    DENIED_EGRESS,
    DENIED_TUNNEL,
    HTTP,
    INBOUND,
    RATE_LIMITED,
    RECONNECT,
    RELAY,
    REMOVED,
    REQUEST,
    REVOKED,
    TERMINATED_TLS,
    Closure,
    ConnectionPage,
    ListedCaller,
    ListedConnection,
    ListedEgress,
    ListedListener,
    ListedRequest,
)
from mesh.proxyconfig.access.listener_rules import ClientCas, ListenerRules, listener_rules, rules_digest
from mesh.proxyconfig.access.open_calls import (
    DEPARTED_TIMEOUT_S,
    REVOCATION_GRACE_S,
    after_learning,
    has_grace,
    has_lost_login,
    learning_ends_s,
    may_keep_tunnel,
    meets_mtls,
)
from mesh.proxyconfig.listener import NO_TARGET, AuthorizationConfig
from mesh.proxyconfig.request_readers import is_open_ingress
from mesh.rules.gateways.chain_selection import ChainIndex
from mesh.rules.gateways.client_certificates import ClientPolicy, read_chain

Chain = tuple[bytes, ...]

_read_chain = lru_cache(maxsize=1)(read_chain)  # a connection and its requests are listed together


class Reauthorization:
    """The review of one replaced worker. Call `begin`, `decide` for each page of its list, and then `end`."""

    def __init__(self) -> None:
        self._config = WorkerConfig(0)
        self._sidecars: dict[str, SidecarConfig] = {}
        self._epochs: dict[str, int] | None = None  # None before the first complete review
        self._next_epochs: dict[str, int] = {}
        self._listeners: dict[ListedListener, _Listener] = {}  # those of the last complete review
        self._next_listeners: dict[ListedListener, _Listener] = {}

    def is_affected_by(self, config: WorkerConfig) -> bool:
        """Return whether `config` may decide differently than the last review."""
        if self._epochs != _epochs_of(config):
            return True
        sidecars = {sidecar.proxy_id: sidecar for sidecar in config.sidecars}
        has_same_directory = config.directory == self._config.directory
        for listed, listener in self._listeners.items():
            sidecar = sidecars.get(listed.proxy_id)
            is_same = has_same_directory and sidecar is self._sidecars.get(listed.proxy_id)
            if not is_same and listener_rules(listed, sidecar, config) != listener.rules:
                return True
        self._config, self._sidecars = config, sidecars
        return False

    def begin(self, config: WorkerConfig) -> tuple[str, ...]:
        """Start a review under `config`, and return the JWT claims that the worker has to list."""
        self._config, self._sidecars = config, {sidecar.proxy_id: sidecar for sidecar in config.sidecars}
        self._next_epochs, self._next_listeners = _epochs_of(config), {}
        return tuple(sorted({name for sidecar in config.sidecars for name in _tested_claims(sidecar)}))

    def decide(self, page: ConnectionPage, now_s: float) -> tuple[Closure, ...]:
        """Return the closures for a page, at the cluster's Unix time `now_s`."""
        listeners = [self._listener(listed) for listed in page.listeners]
        revoked = [bool(chain) and is_revoked(chain[0], self._next_epochs) for chain in page.chains]
        closures: list[Closure] = []
        for position, connection in enumerate(page.connections):
            if connection.chain >= 0 and revoked[connection.chain] and connection.kind != REQUEST:
                closures.append(Closure(position=position, reason=REVOKED))
            elif connection.listener >= 0:
                chain = page.chains[connection.chain] if connection.chain >= 0 else ()
                found = listeners[connection.listener].closures(position, connection, chain, now_s)
                endings = [closure for closure in found if closure.reason != RECONNECT]
                closures += [closure for closure in found if closure.reason == RECONNECT]
                closures += sorted(endings, key=lambda closure: closure.after_s)[:1]
        return tuple(closures)

    def end(self) -> None:
        """Finish the review after its last page."""
        self._epochs, self._listeners = self._next_epochs, self._next_listeners

    def _listener(self, listed: ListedListener) -> _Listener:
        listener = self._next_listeners.get(listed)
        if listener is None:
            rules = listener_rules(listed, self._sidecars.get(listed.proxy_id), self._config)
            listener = self._listeners.get(listed)
            if listener is None or listener.rules != rules:
                # A worker of level 13 has no digest, so only a change between two reviews is known.
                has_changed = (
                    listed.rules_digest != rules_digest(rules) if listed.rules_digest else listener is not None
                )
                listener = _Listener(listed, rules, has_changed=has_changed)
            self._next_listeners[listed] = listener
        return listener


def _epochs_of(config: WorkerConfig) -> dict[str, int]:
    return latest_epochs({sidecar.revoked for sidecar in config.sidecars})


def _tested_claims(sidecar: SidecarConfig) -> Iterator[str]:
    for port in () if sidecar.inbound is None else sidecar.inbound.ports:
        yield from claims_in(port.intentions)
    for chain in (chain for socket in sidecar.gateway for chain in socket.chains):
        yield from claims_in(chain.intentions)


class _Access:
    """The compiled rules for one protocol: `learning` until `ends_s`, and `final` from then on."""

    def __init__(self, config: AuthorizationConfig, *, http: bool) -> None:
        self.ends_s = learning_ends_s(config)
        self.final = _compiled(after_learning(config), http=http)
        self.learning = _compiled(config, http=http) if self.ends_s else self.final

    def at(self, now_s: float) -> ExplainedAccess:
        return self.learning if now_s < self.ends_s else self.final


def _compiled(config: AuthorizationConfig, *, http: bool) -> ExplainedAccess:
    access = ExplainedAccess(0.0, http=http)
    access.ext_authz, access.login_providers = config.ext_authz, config.logins
    access.compile_policy(config)
    return access


class _Listener:
    """The compiled rules of a listener. With `has_changed`, they are known to differ from the worker's own."""

    def __init__(self, listed: ListedListener, rules: ListenerRules, *, has_changed: bool) -> None:
        self.rules = rules
        self._listed = listed
        self._has_changed = has_changed
        self._logins = {login.accessor for login in rules.mtls.user_logins} if rules.mtls else set()
        self._trust = PeerTrust(rules.bundles[0], rules.bundles[1:]) if rules.bundles else None
        self._client_policies: dict[str, ClientPolicy] = {}  # by filter chain
        self._egress_hosts: dict[int, PortHosts[bool]] = {}  # by port

    @cached_property
    def _tcp(self) -> _Access | None:
        return None if self.rules.tcp is None else _Access(self.rules.tcp, http=False)

    @cached_property
    def _http(self) -> _Access | None:
        return None if self.rules.http is None else _Access(self.rules.http, http=True)

    @cached_property
    def _socket(self) -> ChainIndex:
        return ChainIndex(self.rules.socket_chains)

    def closures(self, position: int, connection: ListedConnection, chain: Chain, now_s: float) -> list[Closure]:
        """Return each reason to end a connection or a request. Of the earliest ones, the first applies."""
        rules, kind, caller = self.rules, connection.kind, _caller_of(connection.caller)
        closure = partial(Closure, position=position)
        meets_tls = self._meets_tls(connection, caller, chain, now_s)
        request, grace_s = connection.request, 0.0
        if request is not None and has_grace(caller, is_upgraded=request.is_upgraded, is_held=request.is_held):
            grace_s = REVOCATION_GRACE_S
        found: list[Closure] = []
        if meets_tls and kind != HTTP and (expiry_s := self._client_expiry_s(chain)) is not None:
            found.append(closure(reason=DENIED, after_s=expiry_s - now_s + grace_s, replaces_deadline=True))
        if request is not None:
            return found + self._request_closures(closure, connection, request, now_s, grace_s, meets_tls=meets_tls)
        if self._is_superseded(connection, chain, now_s):
            found.append(closure(reason=DENIED))
        if kind == RELAY:
            found += self._relay_closures(closure, connection, caller, now_s, meets_tls=meets_tls)
        elif not meets_tls or self._may_pass_old_rules(connection, caller, now_s):
            found.append(closure(reason=RECONNECT if kind == HTTP else DENIED))
        if rules.closes_after_s is not None:
            found.append(closure(reason=REMOVED, after_s=rules.closes_after_s))
        elif (kind, rules.protocol) in ((RELAY, "http"), (HTTP, "tcp")):
            found.append(closure(reason=REMOVED, after_s=DEPARTED_TIMEOUT_S))
        return found

    # ---- certificates

    def _meets_tls(self, connection: ListedConnection, caller: ServiceRef, chain: Chain, now_s: float) -> bool:
        rules, until_s, trust = self.rules, connection.caller.valid_until_s, self._trust
        if rules.client_cas is not None and self._listed.tls == TERMINATED_TLS:
            return self._accepts_client("", rules.client_cas, chain, now_s)
        if rules.mtls is None:
            return True
        has_host_certificate = until_s is None and not connection.caller.is_user
        return not has_lost_login(caller, self._logins) and meets_mtls(
            caller,
            is_permissive=rules.mtls.mode == "permissive",
            has_expired=until_s is not None and now_s > until_s,
            has_trusted_root=lambda: trust is None or has_host_certificate or trust.trusts(chain, now_s),
        )

    def _is_superseded(self, connection: ListedConnection, chain: Chain, now_s: float) -> bool:
        """Return whether the connection's server name now selects another filter chain, which rejects its client."""
        owner = self._socket.select(connection.server_name) if self.rules.socket_chains else None
        if owner is None or (owner.name == self._listed.chain_name and self.rules.closes_after_s is None):
            return False
        if owner.tls is None:
            return owner.mesh_tls and not connection.caller.name
        presented = chain if self._listed.tls == TERMINATED_TLS else ()
        return not self._accepts_client(owner.name, (owner.tls.options, owner.tls.client_cas), presented, now_s)

    def _accepts_client(self, chain_name: str, cas: ClientCas, chain: Chain, now_s: float) -> bool:
        try:
            return not self._client_policy(chain_name, cas).rejection(_read_chain(chain) if chain else None, now_s)
        except InvalidIdentity:
            return False

    def _client_expiry_s(self, chain: Chain) -> float | None:
        """Return the Unix time at which an accepted client's certificates or the current revocation lists expire."""
        cas = self.rules.client_cas
        if cas is None or self._listed.tls != TERMINATED_TLS or not chain:
            return None
        policy = self._client_policy("", cas)
        return policy.valid_until_s(_read_chain(chain)) if policy.verifies else None

    def _client_policy(self, chain_name: str, cas: ClientCas) -> ClientPolicy:
        policy = self._client_policies.get(chain_name)
        if policy is None:
            policy = self._client_policies[chain_name] = ClientPolicy(*cas)
        return policy

    # ---- connections

    def _relay_closures(
        self, closure: partial[Closure], relay: ListedConnection, caller: ServiceRef, now_s: float, *, meets_tls: bool
    ) -> list[Closure]:
        rules, access = self.rules, self._tcp
        if not meets_tls or rules.rejects_relays:
            return [closure(reason=DENIED)]
        if self._is_denied_by_envoy(relay):
            return [closure(reason=DENIED_BY_ENVOY)]
        if relay.carries_http and rules.limits_requests:
            return [closure(reason=RATE_LIMITED)]
        if relay.egress is not None and not self._may_stay_outside(relay.egress):
            return [closure(reason=DENIED_EGRESS)]
        if access is None:
            return []
        return _denials(closure, access, partial(_relay_verdict, relay, caller), now_s, 0.0)

    def _may_relay(self, connection: ListedConnection, caller: ServiceRef, now_s: float) -> bool:
        return self._tcp is None or _relay_verdict(connection, caller, self._tcp.at(now_s)).allowed

    def _may_pass_old_rules(self, connection: ListedConnection, caller: ServiceRef, now_s: float) -> bool:
        """Return whether the worker's own rules might admit a next call that these deny.

        Rules that deny only some calls may be the worker's own. Closing its idle connections could then fail a request
        that is just being sent.
        """
        if self._has_changed and connection.kind == HTTP and self._has_other_denials():
            return True
        allowed = (
            [True] if self._http is None else [one.allowed for one in self._http.at(now_s).policy.possible(caller)]
        )
        if connection.kind != HTTP:
            allowed.append(self._may_relay(connection, caller, now_s))
        return not all(allowed) if self._has_changed else not any(allowed)

    def _has_other_denials(self) -> bool:
        """Return whether a request that the intentions and policies allow can be denied by a filter or an Envoy."""
        rules, access = self.rules, self._http
        has_filters = (
            access is not None and rules.http is not None and (rules.http.tokens or provider_names(access.final))
        )
        return bool(has_filters or rules.denying_envoys or rules.is_denied_by_envoys)

    def _is_denied_by_envoy(self, connection: ListedConnection) -> bool:
        endpoint = connection.envoy_endpoint
        return bool(endpoint) and (self.rules.is_denied_by_envoys or endpoint in self.rules.denying_envoys)

    def _may_stay_outside(self, to: ListedEgress) -> bool:
        rules = self.rules.egress
        if rules is None:
            return True
        if to.port not in self._egress_hosts:
            self._egress_hosts[to.port] = PortHosts((match, True) for port, match in rules.hosts if port == to.port)
        # The worker resolves no new names. The name that the application gave may deny its connection, never allow it.
        names = (*to.resolved_names, to.name) if (to.name, to.port) in rules.denied else to.resolved_names
        return may_stay_outside(
            (to.address, to.port),
            to.name,
            self._egress_hosts[to.port],
            rules.denied,
            lambda name, _address: name in names,
            mesh_only=rules.mesh_only,
        )

    # ---- requests

    def _request_closures(
        self,
        closure: partial[Closure],
        connection: ListedConnection,
        request: ListedRequest,
        now_s: float,
        grace_s: float,
        *,
        meets_tls: bool,
    ) -> list[Closure]:
        caller, access = _caller_of(connection.caller), self._http
        if self._is_denied_by_envoy(connection):
            return [closure(reason=DENIED_BY_ENVOY, after_s=grace_s)]
        if access is None:
            return []
        head = _head_of(request, connection)
        found = _denials(closure, access, lambda rules: rules.authorize_open(caller, head), now_s, grace_s)
        if not meets_tls:
            found.append(
                closure(reason=DENIED, after_s=grace_s, decision=access.at(now_s).authorize_open(caller, head).text)
            )
        if request.is_upgraded and is_tunnel(head) and not self._may_keep_tunnel(connection, caller, head, now_s):
            found.append(closure(reason=DENIED_TUNNEL))
        return found

    def _may_keep_tunnel(self, tunnel: ListedConnection, caller: ServiceRef, head: RequestHead, now_s: float) -> bool:
        rules, inputs, access = self.rules, self.rules.tunnels, self._http
        assert inputs is not None
        assert access is not None

        def is_open_host() -> bool:
            if inputs.ingress_routes is None:
                return False
            router = compile_routes(inputs.ingress_routes, NO_TARGET.name, None, None, self._listed.port)
            host = router.host_of(head.authority)
            return host is not None and is_open_ingress(host)

        may_relay = self._may_relay(tunnel, caller, now_s) and not rules.limits_requests
        return may_keep_tunnel(
            may_relay=None if rules.protocol == "http" else may_relay,
            has_providers=bool(provider_names(access.final)),
            is_inbound=self._listed.role == INBOUND,
            passes_upgrades=inputs.passes_upgrades,
            has_request_policy=inputs.has_request_policy,
            reads_requests=inputs.reads_requests,
            is_open_host=is_open_host,
        )


def _relay_verdict(relay: ListedConnection, caller: ServiceRef, access: ExplainedAccess) -> Verdict:
    return access.policy.connection(caller, relay.peer, relay.balancer)


def _denials(
    closure: partial[Closure],
    access: _Access,
    authorize: Callable[[ExplainedAccess], Verdict],
    now_s: float,
    grace_s: float,
) -> list[Closure]:
    """Return the closure of a call that the rules deny, now or at the end of learning."""
    verdict, left_s = authorize(access.at(now_s)), 0.0
    if verdict.allowed and now_s < access.ends_s:
        verdict, left_s = authorize(access.final), access.ends_s - now_s
    if verdict.allowed:
        return []
    after_s, is_postponed = left_s + grace_s, left_s > 0
    return [
        closure(
            reason=DENIED,
            after_s=after_s,
            replaces_deadline=is_postponed,
            decision=verdict.text,
            details=verdict.details,
        )
    ]


def _caller_of(listed: ListedCaller) -> ServiceRef:
    names = listed.name, listed.namespace, listed.datacenter, listed.peer, listed.service_account
    if listed.is_user:
        return UserRef(*names, groups=listed.groups, login=listed.login)
    return OtherHostRef(*names) if listed.is_on_other_host else ServiceRef(*names)


def _head_of(request: ListedRequest, connection: ListedConnection) -> RequestHead:
    def read(tested: Collection[str]) -> Iterable[tuple[bytes, tuple[bytes, ...]]]:
        if any(name in request.unknown_claims for name in tested):
            raise InvalidJwt("a claim is unknown")
        return request.claims

    head = RequestHead(
        request.method, request.path, request.query, request.authority, request.headers, upgrade=request.upgrade
    )
    peer, client = request.origin or (connection.peer, connection.peer)
    head.proxy_target, head.origin = request.proxy_target, Origin(peer, client, connection.balancer)
    head.claims = VerifiedClaims((read,), ())
    return head
