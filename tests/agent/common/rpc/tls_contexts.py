"""TLS contexts for both ends of an RPC connection."""

import ssl
import time

from agent.dataplane.tls import contexts
from tests.support.credentials.certificates import CA, KEY, LEAF, key_pem, pem


def tls_contexts() -> tuple[ssl.SSLContext, ssl.SSLContext]:
    """A server's and a client's, under one root."""
    now = int(time.time())
    ages = {"not_before_s": now - 60, "not_after_s": now + 3600}
    root = CA.change(**ages).build()
    leaf = pem(LEAF.change(**ages).build(root, KEY))
    return (
        contexts.server_context(leaf, key_pem(KEY), (pem(root),)),
        contexts.client_context(leaf, key_pem(KEY), (pem(root),)),
    )
