"""Checks that Envoy can work. They run before the takeover, because that closes the proxy's ports."""

import socket
import ssl
import subprocess
import tempfile
from collections.abc import Sequence
from typing import Final

from agent.system.net.addresses import join_address
from agent.system.net.reasons import reason_of
from mesh.envoy.bootstrap import AgentAddress

TIMEOUT_S: Final = 30.0
VALIDATION_S: Final = 60.0
_GREETING: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes((0, 0, 0, 4, 0, 0, 0, 0, 0))  # with empty SETTINGS
_SETTINGS: Final = b"\x04"
_REASON_CHARACTERS_MAX: Final = 400


def accepts(host: str, port: int) -> bool:
    """Return whether a TCP port accepts connections."""
    try:
        socket.create_connection((host, port), TIMEOUT_S).close()
    except OSError:
        return False
    return True


def connection_problem(agent: AgentAddress) -> str:
    """Return why Envoy could not use the agent's gRPC port, or "". An agent that is only slow is no problem."""
    if agent.path:  # Nomad's socket, or another forwarder that may start later
        return ""
    where = f"the agent's gRPC port {join_address((agent.host, agent.port))}"
    try:
        plain = socket.create_connection((agent.host, agent.port), TIMEOUT_S)
    except OSError as error:
        return f"cannot connect to {where}: {reason_of(error)}; check -grpc-addr, and `ports.grpc` of the agent"
    reason = "no HTTP/2 response"
    try:
        with plain, _wrap_tls(plain, agent) as connection, connection.makefile("rb") as responses:
            connection.sendall(_GREETING)
            if responses.read(4)[3:] == _SETTINGS:
                return ""
    except TimeoutError:
        return ""
    except ssl.SSLCertVerificationError as error:
        return f"cannot verify {where}: {error.verify_message.rstrip('.')}; check -grpc-ca-file and -tls-server-name"
    except OSError as error:
        reason = reason_of(error)
    if not agent.ca_pem:
        return f"cannot use {where} in plaintext: {reason}; for the TLS port, start -grpc-addr with https://"
    return (
        f"cannot use {where} with TLS: {reason}; check that it is `ports.grpc_tls`, and that the agent has "
        "`tls.grpc.verify_incoming = false`, because Envoy has no client certificate"
    )


def _wrap_tls(plain: socket.socket, agent: AgentAddress) -> socket.socket:
    if not agent.ca_pem:
        return plain
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # as in Envoy
    context.load_verify_locations(cadata=agent.ca_pem)
    context.set_alpn_protocols(["h2"])
    return context.wrap_socket(plain, server_hostname=agent.server_name)


def bootstrap_problem(program: str, text: str, options: Sequence[str]) -> str:
    """Return why Envoy rejects a bootstrap, or "". The reason may quote the bootstrap, so pass one without a token."""
    with tempfile.TemporaryFile() as file:
        file.write(text.encode())
        file.flush()
        path = f"/dev/fd/{file.fileno()}"
        command = [program, "--mode", "validate", "--config-path", path, *options]
        try:
            result = subprocess.run(
                command, capture_output=True, pass_fds=[file.fileno()], timeout=VALIDATION_S, check=False
            )
        except OSError, subprocess.TimeoutExpired:  # no fault of the bootstrap
            return ""
    if not result.returncode:
        return ""
    reason = result.stderr.decode(errors="replace").rpartition(f"{path}': ")[2]
    return " ".join(reason.split())[:_REASON_CHARACTERS_MAX] or f"exit status {result.returncode}"
