"""The identity of an RPC peer, taken from its TLS certificate."""

from typing import Final, Literal, NamedTuple

Role = Literal["server", "client", "unknown", "outsider"]


class Caller(NamedTuple):
    """The agent at the other end of an RPC connection, as identified by its TLS certificate.

    `role` is "unknown" if the agent presented no certificate, or "outsider" if it needs one even while mTLS is
    optional. `pin` is the fingerprint of the certificate's public key. It is set only for client agents whose
    certificate was signed by this datacenter's CA. `host` is the IP address of a caller without a certificate.
    """

    role: Role
    node: str = ""
    datacenter: str = ""
    pin: str = ""
    host: str = ""


UNKNOWN: Final = Caller("unknown")
OUTSIDER: Final = Caller("outsider")
