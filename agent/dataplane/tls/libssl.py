"""Settings of a TLS context that the ssl module lacks, made by calling its OpenSSL library directly.

Each is only an optimization, and is skipped if the library is out of reach: in a Python that links it statically, or
whose objects have an unknown layout. No connection's data or keys pass through this module.
"""

import _ssl
import ctypes
import functools
import ssl
import sys

_PYTHON_MAX = (3, 15)  # the last version in which the `SSL_CTX` is known to be the first field of an `SSLContext`
_CTRL_MODE, _CTRL_SET_TICKET_KEYS = 33, 59  # openssl/ssl.h
_MODE_NO_AUTO_CHAIN = 8


@functools.cache
def _library() -> ctypes.PyDLL | None:
    """Return the library that the ssl module uses, or None if it cannot be called safely."""
    if sys.implementation.name != "cpython" or sys.version_info[:2] > _PYTHON_MAX or ssl.OPENSSL_VERSION_INFO < (3,):
        return None
    try:
        library = ctypes.PyDLL(getattr(_ssl, "__file__", None))  # a lookup also searches the module's dependencies
        library.OpenSSL_version_num.restype = ctypes.c_ulong
        library.SSL_CTX_get_options.restype = ctypes.c_uint64
        library.SSL_CTX_ctrl.restype = ctypes.c_long
        library.SSL_CTX_ctrl.argtypes = ctypes.c_void_p, ctypes.c_int, ctypes.c_long, ctypes.c_char_p
    except OSError, AttributeError:
        return None
    if library.OpenSSL_version_num() != ssl.OPENSSL_VERSION_NUMBER:
        return None
    probe = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    probe.options ^= ssl.OP_NO_TICKET
    return library if library.SSL_CTX_get_options(_pointer(probe)) == probe.options else None


def _pointer(context: ssl.SSLContext) -> ctypes.c_void_p:
    return ctypes.c_void_p.from_address(id(context) + object.__basicsize__)


def set_ticket_key(context: ssl.SSLContext, key: bytes) -> bool:
    """Replace the context's random key for session tickets, and return whether that was possible."""
    library = _library()
    return library is not None and library.SSL_CTX_ctrl(_pointer(context), _CTRL_SET_TICKET_KEYS, len(key), key) == 1


def send_only_own_chain(context: ssl.SSLContext) -> bool:
    """Stop OpenSSL from adding certificates of the trust store to the chain, and return whether that was possible."""
    library = _library()
    if library is not None:
        library.SSL_CTX_ctrl(_pointer(context), _CTRL_MODE, _MODE_NO_AUTO_CHAIN, None)
    return library is not None
