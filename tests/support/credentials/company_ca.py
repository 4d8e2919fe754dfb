"""An external CA that signs requests for intermediate certificates."""

import copy

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding

from mesh.ca.authority import key_usage, utc

DAY_S = 86400


def _name(common_name: str) -> x509.Name:
    return x509.Name.from_rfc4514_string(f"CN={common_name}")


class CompanyCa:
    """A root CA, or one `below` it. `chain_pem` starts with its certificate. `extensions` replace the default ones."""

    def __init__(self, now_s: float) -> None:
        self._now_s = now_s
        self.key, self._name = ec.generate_private_key(ec.SECP256R1()), _name("Company Root")
        self.chain_pem = ""
        self.chain_pem = self._issue(self._name, self.key.public_key(), (), 3650)

    def below(self, name: str, *extensions, days: int = 1000, key=None) -> CompanyCa:
        """Return an intermediate CA that this one has signed."""
        lower = copy.copy(self)
        lower.key, lower._name = key or ec.generate_private_key(ec.SECP256R1()), _name(name)
        lower.chain_pem = self._issue(lower._name, lower.key.public_key(), extensions, days)
        return lower

    def sign(self, csr_pem: str, *extensions, name: str = "", days: int = 365) -> str:
        """Return the chain for a request, up to the root."""
        csr = x509.load_pem_x509_csr(csr_pem.encode())
        assert csr.is_signature_valid
        requested = [one.value for one in csr.extensions]
        return self._issue(_name(name) if name else csr.subject, csr.public_key(), (*requested, *extensions), days)

    def _issue(self, subject, public_key, extensions, days: int) -> str:
        validity = utc(self._now_s), utc(self._now_s + days * DAY_S)
        builder = x509.CertificateBuilder(self._name, subject, public_key, x509.random_serial_number(), *validity)
        usual = (
            x509.BasicConstraints(ca=True, path_length=None),
            key_usage(signs_certificates=True),
            x509.SubjectKeyIdentifier.from_public_key(public_key),
            x509.AuthorityKeyIdentifier.from_issuer_public_key(self.key.public_key()),
        )
        for value in {type(one): one for one in (*usual, *extensions)}.values():
            builder = builder.add_extension(value, critical=isinstance(value, x509.BasicConstraints | x509.KeyUsage))
        return builder.sign(self.key, hashes.SHA256()).public_bytes(Encoding.PEM).decode() + self.chain_pem
