"""The TLS contexts of the HTTPS and gRPC listeners."""

import ssl
from pathlib import Path

from agent.config.tls import TLS_VERSIONS, openssl_ciphers
from agent.config.values import TlsListener
from mesh.errors import ConfigError


def https_context(files: TlsListener, section: str = "tls.https") -> ssl.SSLContext:
    """Build a TLS server context from the current files. Raises ConfigError, naming `section`, for an unusable one."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = TLS_VERSIONS[files.tls_min_version]
    context.options |= ssl.OP_NO_TICKET | ssl.OP_NO_RENEGOTIATION
    context.num_tickets = 0
    ciphers = openssl_ciphers(files.tls_cipher_suites)
    try:
        if ciphers:
            context.set_ciphers(ciphers)
    except ssl.SSLError as error:  # the host's crypto policy may forbid some ciphers
        raise ConfigError(f"{section}.tls_cipher_suites: OpenSSL supports none of these ciphers: {error}") from error
    try:
        context.load_cert_chain(files.cert_file, files.key_file or None)
    except (OSError, ssl.SSLError) as error:
        raise ConfigError(f"{section}: cannot use {files.cert_file}: {error}") from error
    if files.verify_incoming:
        context.verify_mode = ssl.CERT_REQUIRED
        for path in _authorities(files, section):
            try:
                context.load_verify_locations(path)
            except (OSError, ssl.SSLError) as error:
                raise ConfigError(f"{section}: cannot use {path}: {error}") from error
    return context


def _authorities(files: TlsListener, section: str) -> list[Path]:
    """Return the CA files to trust: `ca_file` if set, otherwise every file under `ca_path`, as in Consul."""
    if files.ca_file:
        return [Path(files.ca_file)]
    try:
        found = sorted(path for path in Path(files.ca_path).rglob("*") if path.is_file())
    except OSError as error:
        raise ConfigError(f"{section}.ca_path: cannot read {files.ca_path}: {error}") from error
    if not found:
        raise ConfigError(f"{section}.ca_path: there is no file in {files.ca_path}")
    return found
