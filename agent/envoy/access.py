"""Authorization of gRPC calls. A call for a proxy needs `service:write` on its service, for as long as it lasts.

The agent obtains some keys with further permissions of the token that registered the proxy. Any other token needs
those permissions too, because the stream carries the keys. A new registration proves nothing about the keys of the
previous one, which stay in the configuration until they are replaced. Each key is therefore checked before it is sent.
"""

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from functools import lru_cache
from typing import Final

import trio
from cryptography import x509

from agent.cluster.credentials.store import Credentials
from agent.cluster.state.open_requests import Grant, OpenRequests
from agent.envoy.grpc import Call, GrpcError, Status
from agent.host.services.local_state import LocalState
from agent.host.sidecars.external_proxies import ExternalProxies
from mesh.acl.authorizer import AclAuthorizer
from mesh.acl.identities import require_namespace
from mesh.acl.owners import name_of
from mesh.ca.key_pairs import first_certificate
from mesh.ca.subject import read_subject
from mesh.errors import MeshError, NotFound, PermissionDenied
from mesh.model.catalog import Service
from mesh.model.security.workload_identity import declared_identity
from mesh.names import ServiceRef, fold, parse_spiffe_id
from mesh.proxy.sidecar_config import SidecarConfig
from mesh.rules.gateways.key_access import require_file_key, require_key_permission

TOKEN_HEADER: Final = b"x-consul-token"
FIRST_MESSAGE_S: Final = 10.0
ID_CHARACTERS_MAX: Final = 256  # in messages


class Access:
    """The ACL checks of the xDS server. A call without a token uses the agent's default token."""

    def __init__(
        self, state: LocalState, requests: OpenRequests, external: ExternalProxies, credentials: Credentials
    ) -> None:
        self._external = external
        self._credentials = credentials
        self._state = state
        self._requests = requests

    async def first_message(self, call: Call) -> bytes:
        """Return the message that names the call's proxy. It is read only if the token may write to some service."""
        authorizer = (await self._requests.grant(_token(call))).require()
        if not authorizer.unrecorded.allows_any("service", "write"):
            holder = f"token with AccessorID '{authorizer.accessor}'" if authorizer.accessor else "anonymous token"
            raise PermissionDenied(f"Permission denied: {holder} lacks permission 'service:write' on any service")
        with trio.move_on_after(FIRST_MESSAGE_S):
            message = await call.receive()
            if message is None:
                raise GrpcError(Status.INVALID_ARGUMENT, "the stream ended before its first message")
            return message
        raise GrpcError(Status.DEADLINE_EXCEEDED, f"the client sent no message within {FIRST_MESSAGE_S:g} s")

    async def require(self, call: Call, registration: Service) -> None:
        """Raise an error unless the call's token is valid for the proxy now."""
        self._require(await self._requests.grant(_token(call)), registration)

    def _require(self, grant: Grant, registration: Service) -> None:
        authorizer, proxy_id = grant.require(), registration.service_id
        authorizer.require("service", "write", name_of(registration))
        if self._state.tokens.is_registrant(proxy_id, grant.secret):
            return
        current = self._state.service(proxy_id) or registration
        require_namespace(authorizer, declared_identity(name_of(current), current.meta))
        self._require_secrets(authorizer, current)
        proxy = self._external.get(proxy_id)
        for listener in proxy.sidecar.gateway if proxy else ():
            for chain in listener.chains:
                if chain.identity is not None:
                    authorizer.require("service", "write", chain.identity.service)

    def _require_secrets(self, authorizer: AclAuthorizer, registration: Service) -> None:
        for ref, credential in self._credentials.of(registration.service_id).items():
            if ref.kind == "Secret" and credential.key_pem:
                require_key_permission(authorizer, registration, ref)

    async def require_keys(
        self, call: Call, registration: Service, sidecar: SidecarConfig, key_pairs: Mapping[str, str]
    ) -> None:
        """Raise an error unless the call may receive these private keys, each given with its certificate chain."""
        grant = await self._requests.grant(_token(call))
        authorizer, stored = grant.require(), self._credentials.of(sidecar.proxy_id)
        if grant.secret != self._credentials.token_of(sidecar.proxy_id):
            self._require_secrets(authorizer, self._state.service(sidecar.proxy_id) or registration)
        for use in self._credentials.loaded_keys(sidecar.proxy_id):  # the agent may have obtained them for its workers
            require_file_key(authorizer, use.ref, use.rule.to_receive)
        for key in key_pairs.keys() - {one.key_pem for one in stored.values()}:
            require_leaf(authorizer, key_pairs[key], sidecar.trust_domain)

    @asynccontextmanager
    async def authorized(self, call: Call, node_id: str) -> AsyncIterator[Service]:
        """Yield the registration of the proxy `node_id`. Cancel the block and raise once the token loses access."""
        if not node_id:
            raise GrpcError(Status.INVALID_ARGUMENT, "the first message has no node.id; set it to the proxy's ID")
        call.subject = node_id[:ID_CHARACTERS_MAX]
        grant = await self._requests.grant(_token(call))
        registration = self._state.service(node_id)
        if registration is None or not registration.kind:
            raise NotFound(f"no sidecar or gateway with the ID {call.subject!r} is registered on this agent")
        self._require(grant, registration)
        denials: list[MeshError] = []

        def check(current: Grant) -> None:
            try:
                self._require(current, registration)
            except MeshError as error:
                denials.append(error)
                scope.cancel()

        with trio.CancelScope() as scope, self._requests.watch(_token(call), grant, check):
            yield registration
        if denials:
            raise denials[0]


def require_leaf(authorizer: AclAuthorizer, chain_pem: str, trust_domain: str) -> None:
    """Raise an error unless the chain is that of a service's leaf which the CA would issue for these permissions."""
    workload = _workload_of(chain_pem, trust_domain)
    if workload is None:
        text = "the proxy's configuration still has a private key that was replaced or withdrawn"
        raise GrpcError(Status.UNAVAILABLE, f"{text}; if this lasts, run `mesh check`")
    authorizer.require("service", "write", workload.name)
    require_namespace(authorizer, workload)


@lru_cache(maxsize=1024)
def _workload_of(chain_pem: str, trust_domain: str) -> ServiceRef | None:
    """Return the identity in a service's leaf certificate, or None for any other certificate."""
    try:
        certificate = first_certificate(chain_pem)
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        (identity,) = map(parse_spiffe_id, names.get_values_for_type(x509.UniformResourceIdentifier))
        namespace, account = read_subject(certificate.subject)
    except x509.ExtensionNotFound, ValueError, MeshError:
        return None
    if identity.trust_domain != trust_domain or not identity.service:
        return None
    return ServiceRef(fold(identity.service), namespace, service_account=account)


def _token(call: Call) -> str | None:
    return call.header(TOKEN_HEADER) or None
