"""The API calls of a forwarding command, and the TLS contexts that result from them. All calls block."""

import base64
import secrets
import ssl
import time
from contextlib import suppress
from typing import Final

import click
import msgspec

from agent.cli.common.client import Api, CallFailed, ErrorResponse
from agent.cli.common.context import CA_PEM, KEY_PEM, stored_context, update_context
from agent.common.http.api_basics import segment
from agent.system.memory_files import as_path
from mesh.errors import Code

RENEW_S: Final = 240.0  # a user's certificate lasts 10 minutes; an agent renews a service's in the background
_DAMAGED: Final = "the key in the stored context is damaged; ask for a new invitation"
_ENDED: Final = "the login has ended: its token has expired, or was logged out or deleted. Run `mesh login` again"


class Upstream(msgspec.Struct, frozen=True, kw_only=True):
    """A service and the local port that leads to it."""

    service: str
    port: int
    subset: str = ""
    port_name: str = ""


class Instance(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """A `ForwardInstance` of the API."""

    address: str
    port: int
    share: float
    service_uri: str = msgspec.field(name="ServiceURI")
    server_name: str
    gateway_server_name: str


class Destination(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """A `ForwardDestination` of the API."""

    instances: tuple[Instance, ...]
    roots: tuple[str, ...]
    unix_time: float
    revoked: dict[str, int]


class Denied(CallFailed):
    """The cluster's final response about a service. Repeating the request does not help."""


class LoginEnded(Denied):
    """The ACL token no longer exists."""


class ControlPlane:
    """The source of instances and certificates, for a user or, if `service` is set, for that service."""

    def __init__(self, api: Api, service: str) -> None:
        if not (service or api.has_token):
            api.fail("you are not logged in; run `mesh login -method NAME`, or the command that `mesh user add` prints")
        self.api = api
        self.name = self.service = service
        self._stored_token = self._stored("token") if api.sends_token(self._stored("token")) else ""
        self.latest = Destination(instances=(), roots=(), unix_time=0.0, revoked={})  # of any service
        self._roots: tuple[str, ...] = ()
        self._renews_at_s = 0.0  # in the cluster's time, because a laptop's monotonic clock stops while it sleeps
        self._resolved_at_s = time.time()
        self._contexts: dict[tuple[str, ...], ssl.SSLContext] = {}
        self._key_pair, self._password = b"", secrets.token_hex(32).encode()

    def resolve(self, upstream: Upstream) -> tuple[Instance, ...]:
        """Return the healthy instances, and renew the certificate if that is due. Raise CallFailed."""
        path = f"/v1/forward/{'upstream' if self.service else 'service'}/{segment(upstream.service)}"
        try:
            response = self.api.attempt("GET", path, {"subset": upstream.subset} if upstream.subset else None)
            found = msgspec.json.decode(response.content, type=Destination)
            if self.service and found.revoked != self.latest.revoked:  # the agent may have replaced the certificate
                self._renews_at_s = 0.0
            self.latest = found
            if found.roots != self._roots or found.unix_time >= self._renews_at_s:
                self._renew(found.roots)
                self._renews_at_s = found.unix_time + RENEW_S
        except msgspec.DecodeError as error:
            raise CallFailed(f"the response of {self.api.address} is not that of a Mesh agent: {error}") from None
        except ErrorResponse as error:
            if error.code == Code.UNKNOWN_TOKEN and not self.service:
                if not self._stored_token or (newer := self._stored("token")) in ("", self._stored_token):
                    raise LoginEnded(f"{_ENDED}, with a new invitation" if self._stored(KEY_PEM) else _ENDED) from None
                self.api.use_token(newer)  # the user has logged in again
                self._stored_token, self._renews_at_s = newer, 0.0
                return self.resolve(upstream)
            if error.status in (400, 403, 404) and error.code != Code.UNKNOWN_ENDPOINT:
                raise Denied(error.body) from None
            raise
        self._resolved_at_s = time.time()
        return found.instances

    @property
    def may_have_expired(self) -> bool:
        """True if a user's certificate has missed its renewal, as after a laptop has slept."""
        return not self.service and time.time() - self._resolved_at_s > RENEW_S

    def _stored(self, name: str) -> str:
        """Return a setting that `mesh login` has stored for this address, or ""."""
        with suppress(click.ClickException):
            if (stored := stored_context()).get("http-addr") == self.api.given_address:
                return stored.get(name, "")
        return ""

    def context(self, protocols: tuple[str, ...]) -> ssl.SSLContext:
        """Return the client context that offers these ALPN protocols. The caller must check the server's SPIFFE ID."""
        contexts = self._contexts
        if protocols not in contexts:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname = False
            context.load_verify_locations(cadata="\n".join(self._roots))
            with as_path(self._key_pair, None) as path:  # a temporary file, except on Linux
                context.load_cert_chain(path, password=self._password)
            context.set_alpn_protocols(list(protocols))
            contexts[protocols] = context
        return contexts[protocols]

    def _renew(self, roots: tuple[str, ...]) -> None:
        """Get a new certificate. Its key is encrypted with a password that never leaves this process."""
        from cryptography import x509  # late: `mesh connect` imports this module for its other commands too
        from cryptography.hazmat.primitives import hashes, serialization
        from cryptography.hazmat.primitives.asymmetric import ec

        if self.service:
            leaf = self.api.attempt("GET", f"/v1/agent/connect/ca/leaf/{segment(self.service)}").json()
            key = serialization.load_pem_private_key(leaf["PrivateKeyPEM"].encode(), None)
        else:
            own = self._stored(KEY_PEM).encode()
            try:
                key = serialization.load_pem_private_key(own, None) if own else ec.generate_private_key(ec.SECP256R1())
            except ValueError, TypeError:
                raise Denied(_DAMAGED) from None
            if not isinstance(key, ec.EllipticCurvePrivateKey):
                raise Denied(_DAMAGED)
            csr = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([])).sign(key, hashes.SHA256())
            encoded = base64.b64encode(csr.public_bytes(serialization.Encoding.DER)).decode()
            leaf = self.api.attempt("POST", "/v1/forward/certificate", body={"CSR": encoded}).json()
            if self.name not in ("", leaf["User"]):  # the port's clients must not gain another user's access
                raise LoginEnded(_ENDED)
            self.name = leaf["User"]
        encryption = serialization.BestAvailableEncryption(self._password)
        pem = key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, encryption)
        self._key_pair, self._roots = f"{leaf['CertPEM']}\n".encode() + pem, roots
        self._contexts = {}
        if self.api.gateway is not None:  # the stored CA follows a rotation
            self.api.trust("\n".join(roots))
            update_context(self.api.given_address, {CA_PEM: "\n".join(roots)}, must_succeed=False)
