"""The TLS context of every client of a server whose certificate is not from the mesh's CA.

`ssl.create_default_context` enforces all of RFC 5280. It therefore rejects a CA without a key usage,
such as one from a plain `openssl req -x509`, although curl, Go and Envoy accept it.
"""

import ssl


def external_context(*, ca_file: str = "", ca_pem: str = "", system_cas: bool = True) -> ssl.SSLContext:
    """Return a client context that verifies chains and names. Raises OSError, ValueError or TypeError for invalid CAs.

    It trusts only the given CAs. Without any, it trusts the host's, unless `system_cas` is false.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # an intermediate CA may be the trust anchor, as in curl
    if ca_file or ca_pem:
        context.load_verify_locations(ca_file or None, cadata=ca_pem or None)
    elif system_cas:
        context.load_default_certs()
    return context
