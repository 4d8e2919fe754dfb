"""Host certificates, which keep calls inside a host working after the leaf certificates have expired.

Accepting an expired leaf from a local address would be unsafe. A mesh gateway, an SSH tunnel or docker-proxy gives a
remote client such an address, and any local user can connect, or listen on a free port. So no proxy ever accepts an
expired leaf. A worker instead replaces it with a host certificate, which has the same names and a new key. Two parties
sign that key:

- The host's CA, which is derived from a secret that only the agent and its workers have. A copy of an expired key is
  useless without it, and no other host trusts this CA.
- The expired leaf's key. A worker can therefore act only for the services whose keys it holds, so a compromised gateway
  cannot impersonate a sidecar. The leaf follows in the chain, and must be under a trusted root and not revoked.

The handshake is ordinary mTLS. It authenticates both ends, and adds no message and no work for each request. Workers
switch by themselves, so this needs no running agent. Pods get no host certificate, because only expiry ends their
access. Envoy gets none and accepts none, because its configuration is readable with a service's token.

The secret is never written to disk, so it is in no backup and needs no free space. Each agent draws one when it starts.
Agent and workers exchange theirs in `Ping` and `Pong` and keep the oldest, so it lasts while any of them runs.
"""

import hashlib
import secrets
import ssl
import time
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from mesh.ca.parsing import converting_errors
from mesh.ca.svid import load_certificate
from mesh.errors import InvalidIdentity

SWITCH_S: Final = 3.0  # before the expiry, so that connections are replaced first; workers check every second

_SECRET_BYTES: Final = 32
_CA_NAME: Final = "Mesh host CA for expired leaves"
# Longer than the part of a TLS 1.2 signature's input that a client chooses.
_ENDORSEMENT: Final = b"Mesh: the key of the host certificate that replaces this leaf certificate\0"


class HostSecret:
    """The agent's copy of the secret. It begins with its creation time, so the oldest of several is the smallest."""

    def __init__(self) -> None:
        self.value = time.monotonic_ns().to_bytes(8, "big") + secrets.token_bytes(_SECRET_BYTES)

    def adopt(self, secret: bytes) -> None:
        """Take a worker's secret if it is older. A worker that has not received one reports none."""
        if len(secret) == len(self.value):
            self.value = min(self.value, secret)


class HostCa:
    """The CA of a host's workers. Each derives the same name and key from the secret."""

    def __init__(self, secret: bytes) -> None:
        digest = hashlib.sha512(secret).digest()
        self._key = ec.derive_private_key(1 + int.from_bytes(digest[:31], "big"), ec.SECP256R1())
        self._name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, f"{_CA_NAME} {digest[-8:].hex()}")])
        root = x509.CertificateBuilder().subject_name(self._name).public_key(self._key.public_key())
        self.root_pem = self._sign(root.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True))
        self._root_der = ssl.PEM_cert_to_DER_cert(self.root_pem)

    def is_root_of(self, verified_chain: Sequence[bytes]) -> bool:
        """Return whether OpenSSL verified a chain with this CA. A peer's root could have the same name."""
        return bool(verified_chain) and verified_chain[-1] == self._root_der

    def issue(self, chain_pem: str, key_pem: str) -> tuple[str, str]:
        """Return the chain and the key that replace a leaf's. Raise InvalidIdentity if those are unusable."""
        with converting_errors("the certificate or its key is malformed", InvalidIdentity):
            leaf = x509.load_pem_x509_certificate(chain_pem.encode())
            names = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName)
            leaf_key = serialization.load_pem_private_key(key_pem.encode(), None)
        if not isinstance(leaf_key, ec.EllipticCurvePrivateKey):
            raise InvalidIdentity("its key is not an EC key")
        key = ec.generate_private_key(ec.SECP256R1())
        endorsement = leaf_key.sign(_endorsed_bytes(key.public_key()), ec.ECDSA(hashes.SHA256()))
        builder = (
            x509.CertificateBuilder()
            .subject_name(leaf.subject)
            .public_key(key.public_key())
            .add_extension(names.value, critical=names.critical)
            .add_extension(x509.SubjectKeyIdentifier(endorsement), critical=False)  # opaque, so it needs no new OID
        )
        encoded_key = key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )
        return self._sign(builder) + chain_pem, encoded_key.decode()

    def _sign(self, builder: x509.CertificateBuilder) -> str:
        certificate = (
            builder.issuer_name(self._name)
            .serial_number(x509.random_serial_number())
            .not_valid_before(datetime(1970, 1, 1, tzinfo=UTC))
            .not_valid_after(datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC))  # no expiry (RFC 5280 section 4.1.2.5)
            .sign(self._key, hashes.SHA256())
        )
        return certificate.public_bytes(serialization.Encoding.PEM).decode()


def switches_at_s(chain_pem: str) -> float:
    """Return the Unix time from which a host certificate replaces a leaf."""
    try:
        return x509.load_pem_x509_certificate(chain_pem.encode()).not_valid_after_utc.timestamp() - SWITCH_S
    except ValueError, x509.InvalidVersion:
        return float("inf")  # the creation of its TLS context reports this


def check_endorsement(certificate_der: bytes, leaf_der: bytes) -> None:
    """Raise InvalidIdentity unless a host certificate has the names of a leaf, and a key that the leaf's key signed."""
    certificate, leaf = load_certificate(certificate_der), load_certificate(leaf_der)
    with converting_errors("the host certificate is malformed", InvalidIdentity):
        key, leaf_key = certificate.public_key(), leaf.public_key()
        if not isinstance(key, ec.EllipticCurvePublicKey) or not isinstance(leaf_key, ec.EllipticCurvePublicKey):
            raise InvalidIdentity("a host certificate and its leaf must have EC keys")
        if _names(certificate) != _names(leaf):
            raise InvalidIdentity("the host certificate has other names than its leaf")
        endorsement = certificate.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value.digest
        try:
            leaf_key.verify(endorsement, _endorsed_bytes(key), ec.ECDSA(hashes.SHA256()))
        except InvalidSignature:
            raise InvalidIdentity("the host certificate was not made with the key of its leaf") from None


def _names(certificate: x509.Certificate) -> object:
    return certificate.subject, certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value


def _endorsed_bytes(key: ec.EllipticCurvePublicKey) -> bytes:
    return _ENDORSEMENT + key.public_bytes(serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)
