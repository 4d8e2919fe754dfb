"""Validation of certificates, keys and revocation lists that users supply in PEM. No message contains a key."""

import datetime
import math
import re
from collections.abc import Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Final, cast

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPublicKey
from cryptography.hazmat.primitives.asymmetric.types import CertificateIssuerPublicKeyTypes, PublicKeyTypes
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_pem_private_key

from mesh.ca.parsing import any_serial_number
from mesh.ca.svid import RSA_BITS_MIN, key_weakness
from mesh.errors import ConfigError

KEY_MISMATCH: Final = "tls: private key does not match public key"  # Go's wording, which Consul's clients know
EXPIRY_WARNING_SHARE: Final = 0.1  # of the lifetime; renewal is overdue by then

_PUBLIC_POLICIES: Final = "2.23.140.1."  # of the CA/Browser Forum, whose roots sign no server certificates
_BEGIN: Final = re.compile(r"-----BEGIN ([A-Z0-9 ]{1,40})-----")
_UNREADABLE: Final = (ValueError, TypeError, UnsupportedAlgorithm, x509.InvalidVersion)


def _blocks(text: str, label: str) -> list[str]:
    """Return the PEM blocks whose label ends with `label`, with Unix line ends. A truncated block has no last line."""
    parts = _BEGIN.split(text)
    found = []
    for name, rest in zip(parts[1::2], parts[2::2], strict=True):
        if name.endswith(label):
            body, end, _ = rest.partition(f"-----END {name}-----")
            found.append("\n".join((f"-----BEGIN {name}-----", *body.split(), end, "")))
    return found


def _escape_hint(text: str) -> str:
    """Return the end of an error message for PEM that was copied from a JSON string, or ""."""
    return r": it has a literal \n in place of each line break; replace those" if r"\n-----END" in text else ""


def certificates_pem(text: str) -> str:
    """Return the certificates in the text and nothing else. Raise ConfigError if there is none, or one is malformed."""
    try:
        with any_serial_number():
            found = [x509.load_pem_x509_certificate(block.encode()) for block in _blocks(text, "CERTIFICATE")]
    except _UNREADABLE:
        found = []
    if not found:
        raise ConfigError(f"failed to parse certificate PEM{_escape_hint(text)}")
    return "".join(one.public_bytes(Encoding.PEM).decode() for one in found)


def revocation_lists(text: str) -> list[x509.CertificateRevocationList]:
    """Parse the revocation lists in the text. Raise ValueError if one is malformed."""
    return [x509.load_pem_x509_crl(block.encode()) for block in _blocks(text, "X509 CRL")]


def revocation_lists_pem(ca_text: str, text: str = "") -> str:
    """Return the revocation lists in `text`, and those that stand between the certificates of a CA bundle.

    Raise ConfigError if `text` is not empty and has none, if one is malformed, or if one has the name of a CA in the
    bundle without its signature. A list may also be from an intermediate CA that only the peer presents.
    """
    try:
        found = revocation_lists(text)
        if text and not found:
            raise ValueError
        found += [one for one in revocation_lists(ca_text) if one not in found]
        with any_serial_number():
            pems = _blocks(ca_text, "CERTIFICATE") if found else ()
            authorities = [x509.load_pem_x509_certificate(one.encode()) for one in pems]
            for one in found:
                _check_revocation_list(one, authorities)
    except (*_UNREADABLE, x509.DuplicateExtension, x509.UnsupportedGeneralNameType):
        raise ConfigError("failed to parse revocation list PEM") from None
    return "".join(one.public_bytes(Encoding.PEM).decode() for one in found)


def _check_revocation_list(revocations: x509.CertificateRevocationList, authorities: list[x509.Certificate]) -> None:
    subject = f"the revocation list of {revocations.issuer.rfc4514_string()!r}"
    keys = [one.public_key() for one in authorities if one.subject == revocations.issuer]
    if keys and not any(revocations.is_signature_valid(cast(CertificateIssuerPublicKeyTypes, key)) for key in keys):
        raise ConfigError(f"{subject} is not signed by the CA of that name")
    extensions = (one.value for one in revocations.extensions)
    if any(isinstance(one, x509.IssuingDistributionPoint) and one.indirect_crl for one in extensions):
        raise ConfigError(f"{subject} is indirect, which is not supported; use each CA's own list")


@lru_cache(maxsize=64)
def next_updates_s(crl_pem: str) -> Mapping[x509.Name, float]:
    """Return, by issuer, the Unix time at which the last of its revocation lists expires."""
    found: dict[x509.Name, float] = {}
    for revocations in revocation_lists(crl_pem):
        end_s = math.inf if revocations.next_update_utc is None else revocations.next_update_utc.timestamp()
        found[revocations.issuer] = max(end_s, found.get(revocations.issuer, end_s))
    return found


def revocation_warning(crl_pem: str, now_s: float) -> str:
    """Return a warning if the revocation lists of a CA have expired at the Unix time `now_s`, or else ""."""
    for issuer, end_s in next_updates_s(crl_pem).items():
        if now_s > end_s:
            return (
                f"the revocation list of {issuer.rfc4514_string()!r} expired at {timestamp(end_s)}, so that CA's "
                "certificates are rejected; supply its current list"
            )
    return ""


def matching_key_pem(chain_pem: str, text: str) -> str:
    """Return the private key in the text. Raise ConfigError unless it is strong and matches the first certificate."""
    key_pem = next(iter(_blocks(text, "PRIVATE KEY")), "")
    try:
        # The key is not used to sign here, and validating an RSA key would block the event loop for half a second.
        key = load_pem_private_key(key_pem.encode(), password=None, unsafe_skip_rsa_key_validation=True).public_key()
    except _UNREADABLE:
        hint = ": it is encrypted, so remove its passphrase" if "ENCRYPTED" in key_pem else _escape_hint(text)
        raise ConfigError(f"failed to parse private key PEM{hint}") from None
    if isinstance(key, RSAPublicKey) and key.key_size < RSA_BITS_MIN:
        raise ConfigError(f"key length must be at least {RSA_BITS_MIN} bits")
    if weakness := key_weakness(key):
        raise ConfigError(f"the private key is not accepted: {weakness}")
    if _der(key) != public_key_der(chain_pem):
        is_later = any(_der(key) == public_key_der(one) for one in _blocks(chain_pem, "CERTIFICATE"))
        raise ConfigError(KEY_MISMATCH + ("; put the key's certificate first in the chain" if is_later else ""))
    return key_pem


def public_key_der(chain_pem: str) -> bytes:
    """Return the public key of the first certificate. Raise ConfigError if it is malformed."""
    try:
        return _der(first_certificate(chain_pem).public_key())
    except _UNREADABLE:
        raise ConfigError("failed to parse certificate PEM") from None


def _der(key: PublicKeyTypes) -> bytes:
    return key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)


@lru_cache(maxsize=1024)
def first_certificate(chain_pem: str) -> x509.Certificate:
    """Parse the first certificate of a chain. Raise ConfigError if the chain is malformed."""
    with any_serial_number():
        return x509.load_pem_x509_certificate(certificates_pem(chain_pem).encode())


def validity_s(chain_pem: str) -> tuple[float, float]:
    """Return the Unix times at which the first certificate becomes valid and expires."""
    certificate = first_certificate(chain_pem)
    return certificate.not_valid_before_utc.timestamp(), certificate.not_valid_after_utc.timestamp()


def validities_s(text: str) -> tuple[tuple[float, float], ...]:
    """Return the same for each certificate in the text, or nothing if one is malformed."""
    try:
        return tuple(map(validity_s, _blocks(text, "CERTIFICATE")))
    except ConfigError, ValueError:
        return ()


def validity_problem(chain_pem: str, now_s: float) -> str:
    """Return why the first certificate is not valid at the Unix time `now_s`, or "" if it is."""
    start_s, end_s = validity_s(chain_pem)
    if now_s > end_s:
        return f"the certificate expired at {timestamp(end_s)}"
    return f"the certificate is not valid until {timestamp(start_s)}" if now_s < start_s else ""


def validity_warning(chain_pem: str, now_s: float) -> str:
    """Return the `validity_problem`, or a warning if the first certificate is in the last tenth of its lifetime."""
    start_s, end_s = validity_s(chain_pem)
    if 0 <= end_s - now_s < EXPIRY_WARNING_SHARE * (end_s - start_s):
        return f"the certificate expires at {timestamp(end_s)}"
    return validity_problem(chain_pem, now_s)


@lru_cache(maxsize=1024)
def chain_warning(chain_pem: str, ca_pem: str = "", *, only_public: bool = False) -> str:
    """Return a warning if the first certificate's issuer is missing, or "". A private issuer may be a root."""
    with suppress(*_UNREADABLE, x509.DuplicateExtension, x509.UnsupportedGeneralNameType):
        leaf = first_certificate(chain_pem)
        if any(first_certificate(block).subject == leaf.issuer for block in _blocks(chain_pem + ca_pem, "CERTIFICATE")):
            return ""
        lists = (item.value for item in leaf.extensions if isinstance(item.value, x509.CertificatePolicies))
        policies = (policy.policy_identifier.dotted_string for listed in lists for policy in listed)
        text = f"the chain lacks its issuer {leaf.issuer.rfc4514_string()!r}"
        if any(policy.startswith(_PUBLIC_POLICIES) for policy in policies):
            return f"{text}, so many clients reject it; append that intermediate certificate"
        if not only_public:
            return f"{text}; if that is an intermediate CA, append its certificate, or clients will reject the chain"
    return ""


def timestamp(unix_s: float) -> str:
    """Format a Unix time as in RFC 3339."""
    return (datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC) + datetime.timedelta(seconds=unix_s)).strftime(
        "%Y-%m-%dT%H:%M:%SZ"
    )
