"""The certificates that users ask for, with a Certificate or with an annotation on a Gateway."""

import hashlib
import json
from collections.abc import Iterable, Iterator
from typing import Final

import msgspec
from msgspec.structs import replace

from mesh.errors import ConfigError
from mesh.resources.cert_manager import (
    ISSUER_ANNOTATIONS,
    Certificate,
    Issuer,
    certificate_of,
    issuer_of,
    name_problem,
    secret_name_problem,
)
from mesh.resources.document import Document
from mesh.resources.names import DEFAULT_NAMESPACE
from mesh.traffic.credentials import CredentialRef
from mesh.traffic.sources import Source

REQUEST_KINDS: Final = ("Certificate", "ClusterIssuer", "Gateway", "Issuer")


class Request(msgspec.Struct, frozen=True):
    """A certificate that the resource `source` asks for."""

    source: Source
    certificate: Certificate
    issuer: Issuer

    @property
    def secret(self) -> CredentialRef:
        """The Secret that receives the certificate."""
        return CredentialRef("Secret", self.certificate.secret, self.source.namespace)

    @property
    def digest(self) -> str:
        """A hash of the settings whose change requires a new certificate."""
        return _digest(self.issuer.directory, self.issuer.profile, self.certificate.key_type, *self.certificate.names)

    @property
    def name_set(self) -> str:
        """A hash of the CA and the names in any order, by which the CA reuses orders and limits certificates."""
        return _digest(self.issuer.directory, *sorted(set(self.certificate.names)))

    @property
    def account(self) -> str:
        """The name of the ACME account. Issuers with the same directory and email address share one."""
        return _digest(self.issuer.directory, self.issuer.email)


class Unfulfillable(msgspec.Struct, frozen=True):
    """A request that cannot be ordered, with the reason of its status condition."""

    source: Source
    secret: str
    reason: str
    message: str


def _digest(*parts: str) -> str:
    return hashlib.sha256(json.dumps(parts).encode()).hexdigest()[:20]


def requests_of(documents: Iterable[Document]) -> list[Request | Unfulfillable]:
    """Return the requests of resources, which are given the oldest first. Of two for one Secret, the older one wins."""
    relevant = [one for one in documents if one.kind in REQUEST_KINDS]
    by_key = {one.key: one for one in relevant}
    found: list[Request | Unfulfillable] = []
    owners: dict[tuple[str, str], Source] = {}
    for document in relevant:
        for wanted in _wanted_by(document):
            source = document.origin
            if isinstance(wanted, Unfulfillable):
                found.append(wanted)
            elif (owner := owners.setdefault((source.namespace, wanted.secret), source)) != source:
                message = f"{owner} already keeps its certificate in the Secret {wanted.secret}"
                found.append(Unfulfillable(source, wanted.secret, "Conflict", message))
            else:
                namespace = source.namespace if wanted.issuer_kind == "Issuer" else DEFAULT_NAMESPACE
                issuer = by_key.get(Document(wanted.issuer_kind, wanted.issuer_name, namespace).key)
                found.append(_request(source, wanted, issuer))
    return found


def _request(source: Source, wanted: Certificate, issuer: Document | None) -> Request | Unfulfillable:
    if issuer is None:
        place = f" in the namespace {source.namespace}" if wanted.issuer_kind == "Issuer" else ""
        message = f"there is no {wanted.issuer_kind} {wanted.issuer_name}{place}"
        return Unfulfillable(source, wanted.secret, "IssuerNotFound", message)
    try:
        return Request(source, wanted, issuer_of(issuer.table))
    except ConfigError as error:
        return Unfulfillable(source, wanted.secret, "Invalid", f"{issuer.origin}: {error}")


def _wanted_by(document: Document) -> list[Certificate | Unfulfillable]:
    try:
        if document.kind == "Certificate":
            return [certificate_of(document.table)]
        return list(_gateway_certificates(document)) if document.kind == "Gateway" else []
    except ConfigError as error:
        return [Unfulfillable(document.origin, "", "Invalid", str(error))]


def _gateway_certificates(gateway: Document) -> Iterator[Certificate | Unfulfillable]:
    """Yield a certificate for each Secret of an annotated Gateway, with the host names of the listeners that use it."""
    annotation = next((name for name in ISSUER_ANNOTATIONS if name in gateway.annotations), None)
    if annotation is None:
        return
    template = Certificate("", (), ISSUER_ANNOTATIONS[annotation], gateway.annotations[annotation])
    names: dict[str, set[str]] = {}
    for listener in gateway.table.tables("listeners"):
        tls, host = listener.table("tls"), listener.text("hostname").lower()
        for reference in tls.tables("certificateRefs") if tls.text("mode") != "Passthrough" else ():
            secret, kind, namespace = map(reference.text, ("name", "kind", "namespace"))
            if kind not in ("", "Secret") or namespace not in ("", gateway.namespace):
                continue  # as in cert-manager, such a certificate is managed elsewhere
            problem = (name_problem(host) if host else "it has no hostname") or secret_name_problem(secret)
            if problem:
                message = f"no certificate is ordered for the listener {listener.text('name')}: {problem}"
                yield Unfulfillable(gateway.origin, secret, "Invalid", message)
            else:
                names.setdefault(secret, set()).add(host)
    for secret, hosts in names.items():
        yield replace(template, secret=secret, names=tuple(sorted(hosts)))
