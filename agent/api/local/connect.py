"""/v1/agent/connect: CA roots, leaf certificates and authorization for applications that handle mTLS themselves."""

from collections.abc import Callable, Iterable, Sequence
from typing import Annotated, NotRequired, Protocol, TypedDict

import trio

from agent.api.common import response_types
from agent.api.common.endpoints import route
from agent.api.common.family import StateFamily
from agent.api.common.json_forms import ca_roots_json, rfc3339
from agent.api.service_mesh.audit_mode import audited_services
from agent.cluster.ca.declarations import Declaration, declaration_of
from agent.cluster.ca.leaves import Leaf
from agent.cluster.state.backend import Backend
from agent.cluster.state.intention_default import DefaultAllow, is_allowed_by_default
from agent.cluster.state.read_cache import ReadCache
from agent.common.http.messages import ApiRequest, ApiResponse, index_header, json_response
from agent.common.http.permission import PUBLIC, Precheck, by_agent, by_handler
from agent.common.http.request import READ
from agent.host.sidecars.connection_policies import ConnectionPolicies
from agent.system.runtime import Runtime
from agent.system.tasks.backoff import with_jitter
from mesh.acl.granted_namespaces import identity_by_token
from mesh.acl.identities import require_namespace
from mesh.acl.owners import name_of
from mesh.authz import authorize
from mesh.authz.peers import peer_caller
from mesh.ca.leaf import pem_to_der, stated_in
from mesh.ca.svid import read_svid, verify_chain
from mesh.errors import InvalidIdentity, InvalidRequest
from mesh.model.catalog import Service
from mesh.model.query import GetCaRoots, ListRemoteClusters, MatchIntentions, ReadOptions
from mesh.model.remote.peering import is_exported
from mesh.model.remote.remotes import Origin
from mesh.model.security.workload_identity import UNVERIFIED, identity_problem
from mesh.names import ServiceRef, SpiffeId, fold, parse_spiffe_id
from mesh.parsing.strict_json import Fields

_AUTHORIZE = ("Target", "ClientCertURI", "ClientCertSerial", "ClientCertPEM")
_NOT_ENFORCED = "; not enforced: audit mode"  # the caller enforces the response, so audit mode has to allow


class Leaves(Protocol):
    """The interface for getting leaf certificates and subscribing to renewals. `LeafManager` implements it."""

    async def leaf(self, service: str, *, token: str = "", declaration: Declaration | None = None) -> Leaf: ...

    def subscribe(self, callback: Callable[[str, Leaf], None]) -> Callable[[], None]: ...


class LeafCertificate(TypedDict):
    """A service's leaf certificate and private key."""

    SerialNumber: Annotated[str, "The certificate's serial number"]
    CertPEM: Annotated[response_types.Pem, "The leaf certificate"]
    PrivateKeyPEM: Annotated[response_types.Pem, "The private key"]
    Service: str
    ServiceURI: Annotated[str, "The SPIFFE ID"]
    CertNamespace: NotRequired[
        Annotated[
            str, "The namespace that the certificate states, if any; `(unverified)` if the CA denied the declared one"
        ]
    ]
    CertServiceAccount: NotRequired[Annotated[str, "The service account that the certificate states, if any"]]
    ValidAfter: Annotated[response_types.Time, "The start of validity"]
    ValidBefore: Annotated[response_types.Time, "The expiry time"]
    CreateIndex: int
    ModifyIndex: int


class Authorization(TypedDict):
    """The authorization decision for a connection, with its reason."""

    Authorized: Annotated[bool, "True if the connection is allowed"]
    Reason: Annotated[str, "The intention or default that decided"]


class AgentConnectApi(StateFamily):
    """The certificate and authorization endpoints for this agent's services."""

    def __init__(
        self,
        backend: Backend,
        datacenter: str,
        leaves: Leaves,
        runtime: Runtime,
        *,
        default_allow: DefaultAllow,
        cache: ReadCache | None = None,
        services: Callable[[], Iterable[Service]] = tuple,
    ) -> None:
        """Create the endpoints.

        `services` is a function that returns the services registered with this agent. Their labels and ports determine
        which AuthorizationPolicies apply to a connection.
        """
        super().__init__(backend, datacenter)
        self._policies = ConnectionPolicies(backend, datacenter, cache, services)
        self._services = services
        self._leaves = leaves
        self._unix_time_s = runtime.unix_time_s
        self._rng = runtime.random_source("agent-connect")
        self._default_allow = default_allow

    @route(
        "GET /v1/agent/connect/ca/roots",
        "List the trusted CA root certificates",
        PUBLIC,
        query=READ,
        answer=response_types.CaRoots,
    )
    async def _roots(self, request: ApiRequest) -> ApiResponse:
        request.check_datacenter(self._datacenter)
        roots, result = await self._read(request, GetCaRoots())
        return result.response(ca_roots_json(roots))

    @route(
        "GET /v1/agent/connect/ca/leaf/:service",
        "Get a service's leaf certificate and private key; use `index` to wait for its renewal",
        by_agent("service", "write", ":service"),
        query=("index", "wait", "namespace"),
        answer=LeafCertificate,
    )
    async def _leaf(self, request: ApiRequest) -> ApiResponse:
        """Return a leaf certificate. With `index`, block until a newer one is issued."""
        request.check_datacenter(self._datacenter)
        service = request.capture("service", "Missing service name")
        declaration = self._declaration(request, service)
        options = request.read_options()
        until = trio.current_time() + with_jitter(options.wait_s, self._rng)
        renewed = trio.Event()

        def wake(name: str, leaf: Leaf) -> None:
            if name == service:
                renewed.set()

        unsubscribe = self._leaves.subscribe(wake)
        try:
            leaf = await self._leaves.leaf(service, token=request.token, declaration=declaration)
            while options.min_index > 0 and leaf.issued.modify_index <= options.min_index:
                if trio.current_time() >= until:
                    break
                with trio.move_on_at(until):
                    await renewed.wait()
                renewed = trio.Event()
                leaf = await self._leaves.leaf(service, declaration=declaration)
        finally:
            unsubscribe()
        return json_response(_leaf_json(service, leaf), headers=index_header(leaf.issued.modify_index))

    def _declaration(self, request: ApiRequest, service: str) -> Declaration | None:
        """Return what the leaf is to state: the requested namespace, what this agent's instances declare, or the grant.

        The servers authorize it with the caller's token, so the caller never receives another token's leaf.
        """
        own = (one for one in self._services() if name_of(one) == fold(service))
        declared = {declaration_of(one.meta, request.token) for one in own}
        namespace = fold(request.params.get("namespace"))
        if not namespace:
            # Among instances that disagree, the agent cannot tell which one is asking.
            if len(declared) > 1:
                return Declaration(UNVERIFIED, token=request.token)
            return next(iter(declared), None) or _granted(request, service)
        accounts = {one.service_account for one in declared if one is not None and one.namespace == namespace} or {""}
        if len(accounts) > 1:
            raise InvalidRequest(f"the instances of {service} in {namespace} declare different service accounts")
        (account,) = accounts
        if problem := identity_problem(namespace, account):
            raise InvalidRequest(problem)
        require_namespace(request.authorizer, ServiceRef(service, namespace, service_account=account))
        return Declaration(namespace, account, request.token)

    @route(
        "POST /v1/agent/connect/authorize",
        "Check whether a client certificate may connect to a service",
        by_handler("service", "write"),
        precheck=Precheck.named("service", "Target"),
        body=_AUTHORIZE,
        answer=Authorization,
    )
    async def _authorize(self, request: ApiRequest) -> ApiResponse:
        fields = Fields(request.json(), _AUTHORIZE)
        target, uri = fields.text("Target"), fields.text("ClientCertURI")
        if not target:
            raise InvalidRequest("Target service must be specified")
        request.authorizer.require("service", "write", target)
        try:
            identity = parse_spiffe_id(uri)
        except InvalidIdentity:
            raise InvalidRequest("ClientCertURI not a valid Connect identifier") from None
        source = identity.service
        if source is None:
            raise InvalidRequest("ClientCertURI not a valid Service identifier")
        pem = fields.text("ClientCertPEM")
        caller = _caller_in(pem, identity) if pem else source
        try:
            origin = await origin_of(self._agents_own, self._datacenter, identity, target, pem, self._unix_time_s())
        except InvalidIdentity as error:
            return json_response({"Authorized": False, "Reason": str(error)})
        if origin.peer:
            caller = peer_caller(origin.peer, source)
            source = caller.name
        elif origin and not pem:  # the local catalog does not describe this caller
            caller = ServiceRef(source, UNVERIFIED)
        by_intentions = await self._check_intentions(source, target)
        by_policies = await self._check_policies(caller, target) if by_intentions["Authorized"] else None
        return json_response(by_policies or by_intentions)

    async def _check_intentions(self, source: str, target: str) -> Authorization:
        intentions = (await self._agents_own.read(MatchIntentions("destination", target), ReadOptions())).value
        default_allow = await is_allowed_by_default(self._default_allow)
        decision = authorize(intentions, source=source, destination=target, default_allow=default_allow)
        if not decision.allowed:
            rule = decision.intention
            if (rule is not None and rule.audit) or (await audited_services(self._agents_own))(target):
                return {"Authorized": True, "Reason": decision.reason + _NOT_ENFORCED}
        return {"Authorized": decision.allowed, "Reason": decision.reason}

    async def _check_policies(self, source: str | ServiceRef, target: str) -> Authorization | None:
        """Check a connection from the service `source` to the service `target` against the AuthorizationPolicies.

        Return None if the policies allow it. Otherwise return a decision that names the denying rule. If that denial is
        only that of a dry run, `Authorized` is true in the decision.
        """
        verdict = await self._policies.objection(source, target)
        if verdict is None:
            return None
        reason = f"Denied by policy: {verdict.rule}"
        return {"Authorized": verdict.allowed, "Reason": reason + _NOT_ENFORCED if verdict.allowed else reason}


def _granted(request: ApiRequest, service: str) -> Declaration | None:
    """Return the namespace that the caller's token gives to a service. The leader knows that of a host's own token."""
    authorizer = request.authorizer
    if authorizer.actual is not authorizer or authorizer.host:  # warn mode enforces no grant
        return None
    identity = identity_by_token(authorizer, service)
    return Declaration(identity.namespace, identity.service_account, request.token) if identity.namespace else None


def _caller_in(pem: str, identity: SpiffeId) -> ServiceRef:
    """Return the caller that a certificate states. The application has verified the chain in its handshake."""
    try:
        svid = read_svid(pem_to_der(pem)[0], trust_domain=identity.trust_domain, role="client")
    except InvalidIdentity as error:
        raise InvalidRequest(f"ClientCertPEM is not a valid service certificate: {error}") from None
    if svid.spiffe_id != identity or svid.workload is None:
        raise InvalidRequest(f"ClientCertPEM is the certificate of {svid.spiffe_id}, not of ClientCertURI")
    return svid.workload


def _leaf_json(service: str, leaf: Leaf) -> LeafCertificate:
    issued = leaf.issued
    json_form: LeafCertificate = {
        "SerialNumber": issued.serial_number,
        "CertPEM": leaf.certificate_pem,
        "PrivateKeyPEM": leaf.private_key_pem,
        "Service": service,
        "ServiceURI": issued.spiffe_id,
        "ValidAfter": rfc3339(issued.valid_after_s),
        "ValidBefore": rfc3339(issued.valid_before_s),
        "CreateIndex": issued.create_index,
        "ModifyIndex": issued.modify_index,
    }
    namespace, account = stated_in(issued)
    if namespace:
        json_form["CertNamespace"] = namespace
    if account:
        json_form["CertServiceAccount"] = account
    return json_form


async def origin_of(
    backend: Backend, datacenter: str, identity: SpiffeId, target: str, pem: str, now_s: float
) -> Origin:
    """Return the cluster of a caller that an application has authenticated: this one, a datacenter or a peer.

    Raise InvalidIdentity if the caller's cluster may not call the service `target`. `pem` is the caller's certificate
    chain, or empty.
    """
    own = (await backend.read(GetCaRoots(), ReadOptions())).value
    zone = identity.trust_domain, identity.datacenter
    is_own = zone == (own.trust_domain, datacenter)
    remotes = () if is_own and not pem else (await backend.read(ListRemoteClusters(), ReadOptions())).value
    # A peer can have this cluster's trust domain, so only the pair identifies a cluster.
    claimed = [] if is_own else [one for one in remotes if (one.trust_domain, one.datacenter) == zone]
    remote = min(claimed, key=lambda one: bool(one.origin.peer), default=None)
    if remote is None and identity.trust_domain != own.trust_domain:
        raise InvalidIdentity(f"Identity from an external trust domain: {identity.trust_domain}")
    origin = Origin() if remote is None else remote.origin
    if remote is not None and origin.peer and not (remote.roots_pem and is_exported(remote.exported, target)):
        raise InvalidIdentity(f"The service {target} is not exported to the {origin}")
    if pem and remotes:  # an application that trusts several clusters' roots accepts any of them for any identity
        local = [one for root in own.roots for one in (root.root_cert_pem, *root.intermediate_certs_pem)]
        _require_issued(pem, local if remote is None else remote.roots_pem, now_s)
    return origin


def _require_issued(pem: str, roots_pem: Sequence[str], now_s: float) -> None:
    try:
        verify_chain(pem_to_der(pem), [der for root in roots_pem for der in pem_to_der(root)], now_s=now_s)
    except InvalidIdentity as error:
        raise InvalidIdentity(f"The certificate is not from the cluster that its SPIFFE ID names: {error}") from None
