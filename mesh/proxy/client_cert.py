"""The x-forwarded-client-cert header, which identifies the caller to the application. Fields and modes are Envoy's.

An element is `By=<our URI>;Hash=<SHA-256 of the certificate, hexadecimal>`, plus `Cert`, `Subject`, `URI` and `DNS` if
they are configured. The elements of several hops are joined by commas, with the nearest caller last.
"""

import base64
from collections.abc import Sequence
from urllib.parse import quote

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives import hashes

from mesh.ca.svid import load_certificate
from mesh.proxy_settings import ClientCertField

_MUST_QUOTE = frozenset(',;="\\')


class ClientCert(msgspec.Struct, frozen=True):
    """The fields of a client certificate. `subject` is RFC 2253 text, and `sha256` is hexadecimal."""

    sha256: str
    uri: str
    subject: str = ""
    dns: tuple[str, ...] = ()
    pem: str = ""


def describe(der: bytes) -> ClientCert:
    """Extract the fields of a certificate that has already been accepted. Of several URIs, only the first is used."""
    certificate = load_certificate(der)
    found = [one.value for one in certificate.extensions if isinstance(one.value, x509.SubjectAlternativeName)]
    uris = [uri for names in found for uri in names.get_values_for_type(x509.UniformResourceIdentifier)]
    return ClientCert(
        sha256=certificate.fingerprint(hashes.SHA256()).hex(),
        uri=uris[0] if uris else "",
        subject=certificate.subject.rfc4514_string(),
        dns=tuple(name for names in found for name in names.get_values_for_type(x509.DNSName)),
        pem=_pem(der),
    )


def _pem(der: bytes) -> str:
    """Encode a certificate as PEM (RFC 7468). The cryptography package's encoder would cost a MiB of memory."""
    text = base64.b64encode(der).decode()
    lines = (text[at : at + 64] for at in range(0, len(text), 64))
    return "\n".join(("-----BEGIN CERTIFICATE-----", *lines, "-----END CERTIFICATE-----", ""))


def element(own_uri: str, cert: ClientCert, fields: Sequence[ClientCertField]) -> bytes:
    """Build one element: our URI, the certificate's hash, then the requested fields in Envoy's order."""
    parts = [f"By={_quoted(own_uri)}", f"Hash={cert.sha256}"]
    if "cert" in fields:
        parts.append(f'Cert="{quote(cert.pem, safe="")}"')
    if "subject" in fields:
        parts.append(f"Subject={_in_quotes(cert.subject)}")  # always quoted: it has commas, and may be empty
    if "uri" in fields and cert.uri:
        parts.append(f"URI={_quoted(cert.uri)}")
    if "dns" in fields:
        parts.extend(f"DNS={_quoted(name)}" for name in cert.dns)
    return ";".join(parts).encode("utf-8", "replace")


def _quoted(text: str) -> str:
    return _in_quotes(text) if not _MUST_QUOTE.isdisjoint(text) else text


def _in_quotes(text: str) -> str:
    escaped = text.replace("\\", "\\\\").replace('"', '\\"')
    printable = "".join(character if character.isprintable() else "?" for character in escaped)
    return f'"{printable}"'
