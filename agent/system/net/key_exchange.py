"""Which groups a TLS client offers for the key exchange, and the quickest that every peer must have.

Some hosts' `openssl.cnf` puts P-384 or P-521 first, which triples the cost of a handshake. P-256 costs as little as
X25519, every TLS 1.3 implementation has it (RFC 8446 section 9.1), and FIPS 140 approves of it.
"""

import functools
import ssl

from mesh.client_hello import parse_client_hello

_P256 = 23
_SLOW = frozenset((24, 25, 30, 256, 257, 258, 259, 260))  # P-384, P-521, X448, finite fields


def offered_groups(client_hello: bytes) -> tuple[int, ...]:
    """Return the key exchange groups in the records of a ClientHello, preferred first."""
    hello = parse_client_hello(client_hello)
    return () if hello is None else hello.groups


def _host_groups() -> tuple[int, ...]:
    """What this host's OpenSSL offers when nobody asks for anything else."""
    outgoing = ssl.MemoryBIO()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    try:
        context.wrap_bio(ssl.MemoryBIO(), outgoing).do_handshake()
    except ssl.SSLWantReadError:
        return offered_groups(outgoing.read())
    except ssl.SSLError:
        return ()  # the host allows nothing that works; handshakes will say so
    return ()


@functools.cache
def quick_curve() -> str | None:
    """The one curve to offer at first; None where the host's own list is quick already, or has none that is."""
    groups = _host_groups()
    return "prime256v1" if groups and groups[0] in _SLOW and _P256 in groups else None
