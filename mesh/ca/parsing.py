"""Error handling for the parsing of untrusted certificates and CSRs."""

import contextlib
import warnings
from collections.abc import Iterator

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.utils import CryptographyDeprecationWarning

from mesh.errors import MeshError

_PARSE_ERRORS = (
    ValueError,
    TypeError,
    UnsupportedAlgorithm,
    InvalidSignature,
    x509.DuplicateExtension,
    x509.ExtensionNotFound,
    x509.InvalidVersion,
    x509.UnsupportedGeneralNameType,
    CryptographyDeprecationWarning,
)


@contextlib.contextmanager
def converting_errors(what: str, failure: type[MeshError]) -> Iterator[None]:
    """Return a context manager that converts certificate parse errors to the exception type `failure`.

    The new exception's message starts with `what`. Mesh's own exceptions propagate unchanged. The cryptography package
    parses fields lazily, so every access to an untrusted certificate must be inside the `with` block.

    That package's deprecation warnings, such as for a serial number that is not positive, also become errors. This
    rejects such malformed values, and keeps a peer from causing output on standard error.
    """
    with warnings.catch_warnings():
        warnings.simplefilter("error", CryptographyDeprecationWarning)
        try:
            yield
        except _PARSE_ERRORS as error:
            raise failure(f"{what}: {error}") from error


@contextlib.contextmanager
def any_serial_number() -> Iterator[None]:
    """Return a context manager that accepts a serial number that is not positive, also within `converting_errors`.

    It is for the certificates of other CAs. OpenSSL accepts such numbers, and many tutorials use `-set_serial 0`.
    """
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".*serial number", CryptographyDeprecationWarning)
        yield
