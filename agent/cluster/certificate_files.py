"""Loading of operator-provided certificates for the server port (`tls.internal_rpc`)."""

import ssl
from pathlib import Path

from agent.config.values import RpcTls
from agent.rpc.port_tls import ConfiguredTls, Shown
from mesh.errors import ConfigError


def load_configured_tls(files: RpcTls) -> ConfiguredTls:
    """Read the configured certificate, key and CA files. Raises ConfigError naming an unusable file."""
    shown = None
    if files.cert_file:
        chain, key = _read("cert_file", files.cert_file), _read("key_file", files.key_file or files.cert_file)
        try:
            ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(files.cert_file, files.key_file or None)
        except (OSError, ssl.SSLError) as error:
            raise ConfigError(f"tls.internal_rpc: cannot use {files.cert_file}: {error}") from error
        shown = Shown(chain, key, is_certified=True)
    return ConfiguredTls(
        shown,
        _ca_certificates(files),
        verify_incoming=files.verify_incoming,
        verify_outgoing=files.verify_outgoing or files.verify_server_hostname,
        verify_role=files.verify_server_hostname,
        certifies_clients=files.allow_tls,
    )


def _read(key: str, path: str) -> str:
    try:
        return Path(path).read_text("utf-8")
    except (OSError, ValueError) as error:
        raise ConfigError(f"tls.internal_rpc.{key}: cannot read {path}: {error}") from error


def _ca_certificates(files: RpcTls) -> tuple[str, ...]:
    """Return each CA certificate as PEM, from `ca_file` or else from all files in `ca_path`."""
    paths = [files.ca_file] if files.ca_file else []
    if not paths and files.ca_path:
        paths = sorted(str(path) for path in Path(files.ca_path).rglob("*") if path.is_file())
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    for path in paths:
        try:
            context.load_verify_locations(path)
        except (OSError, ssl.SSLError) as error:
            raise ConfigError(f"tls.internal_rpc.ca_file: cannot use {path}: {error}") from error
    return tuple(ssl.DER_cert_to_PEM_cert(der) for der in context.get_ca_certs(binary_form=True))
