"""Short descriptions of system errors, for log lines and health check output."""

import os
import socket
import ssl

from mesh.errors import MeshError


def reason_of(error: BaseException) -> str:
    """Return the operating system's error message, unwrapped from any chained or grouped exceptions."""
    if isinstance(error, OSError) and isinstance(error.__cause__, BaseExceptionGroup):
        return "; ".join(dict.fromkeys(reason_of(inner) for inner in error.__cause__.exceptions))
    if isinstance(error, OSError) and isinstance(error.__cause__, OSError):
        return reason_of(error.__cause__)
    if isinstance(error, socket.gaierror | ssl.SSLError):
        return error.strerror or str(error)
    if isinstance(error, OSError) and error.errno:
        return os.strerror(error.errno)
    return str(error) or type(error).__name__


def short_reason(error: BaseException) -> str:
    """Return a short reason for an error, unwrapping Trio's exceptions to the underlying OS or TLS error."""
    cause: BaseException | None = None if isinstance(error, MeshError) else error
    while cause is not None:
        if isinstance(cause, ssl.SSLError) or (
            isinstance(cause, OSError) and (cause.errno or isinstance(cause.__cause__, BaseExceptionGroup))
        ):
            return reason_of(cause)
        cause = cause.__cause__ or cause.__context__
    return str(error) or "the connection was closed"
