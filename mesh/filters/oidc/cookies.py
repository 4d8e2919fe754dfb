"""The cookies of a login: values that are encrypted with AES-256-GCM, and valid only for one purpose at one site."""

import base64
import hmac
import zlib
from collections.abc import Callable
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from mesh.http.fields import Headers
from mesh.http.head import RequestHead

PREFIX: Final = b"mesh-login."
_HOST_ONLY: Final = b"__Host-"  # browsers accept such a cookie only over HTTPS, and never from another subdomain
_SECURE: Final = b"__Secure-"  # only over HTTPS too, but it can have a domain
_PREFIXES: Final = (PREFIX, _HOST_ONLY + PREFIX, _SECURE + PREFIX)
PART_BYTES: Final = 3800  # browsers drop a cookie above 4096 bytes
PARTS_MAX: Final = 4
_NONCE_BYTES: Final = 12
LOGOUT: Final = b"logout"  # a cookie with a random value, which each logout replaces


def split_cookies(header: bytes) -> tuple[bytes, bytes]:
    """Return the cookies of all logins in a Cookie header, and the other cookies."""
    if header.startswith(_PREFIXES) and b";" not in header:  # HTTP/2 has a header for each cookie
        return header, b""
    own: list[bytes] = []
    others: list[bytes] = []
    for part in header.split(b";"):
        cookie = part.strip()
        (own if cookie.startswith(_PREFIXES) else others).append(cookie)
    return b";".join(own), b"; ".join(others)


def scheme_of(request: RequestHead) -> bytes:
    """Return the scheme that the client used, as the gateway has recorded it."""
    return b"https" if request.header(b"x-forwarded-proto") == b"https" else b"http"


class Cipher:
    """The encryption of one client's cookies. `client` separates those of clients that share a secret."""

    def __init__(self, secret: str, client: str, random_bytes: Callable[[int], bytes]) -> None:
        self._aead = AESGCM(HKDF(SHA256(), 32, None, f"mesh login 1 {client}".encode()).derive(secret.encode()))
        self._digest_key = HKDF(SHA256(), 32, None, f"mesh login digest {client}".encode()).derive(secret.encode())
        self._random_bytes = random_bytes

    def digest(self, data: bytes) -> bytes:
        """Return a name for a user or a session that reveals nothing about it."""
        return hmac.digest(self._digest_key, data, "sha256")[:16]

    def wrap(self, cookie: bytes, context: bytes) -> bytes:
        """Encrypt a cookie's value again, so that the servers through which it passes cannot use it."""
        nonce = self._random_bytes(_NONCE_BYTES)
        return nonce + self._aead.encrypt(nonce, cookie, b"wrapped " + context)

    def unwrap(self, wrapped: bytes, context: bytes) -> bytes:
        """Return the value that `wrap` was given, or b"" if the argument is invalid."""
        try:
            return self._aead.decrypt(wrapped[:_NONCE_BYTES], wrapped[_NONCE_BYTES:], b"wrapped " + context)
        except InvalidTag, ValueError:
            return b""

    def encrypt(self, data: bytes, context: bytes, appendix: bytes = b"") -> bytes:
        """Return a cookie's value. The `appendix` is compressed apart from the data."""
        nonce = self._random_bytes(_NONCE_BYTES)
        plain = zlib.compress(data) + (zlib.compress(appendix) if appendix else b"")
        return base64.urlsafe_b64encode(nonce + self._aead.encrypt(nonce, plain, context)).rstrip(b"=")

    def decrypt(self, value: bytes, context: bytes) -> tuple[bytes, bytes] | None:
        """Return the data and the appendix in a value, or None unless it was encrypted with this key and context."""
        if len(value) > PARTS_MAX * PART_BYTES:
            return None
        try:
            raw = base64.b64decode(value + b"=" * (-len(value) % 4), b"-_", validate=True)
            plain = self._aead.decrypt(raw[:_NONCE_BYTES], raw[_NONCE_BYTES:], context)
        except InvalidTag, ValueError:
            return None
        stream = zlib.decompressobj()
        data = stream.decompress(plain)
        return data, zlib.decompress(stream.unused_data) if stream.unused_data else b""


class Jar:
    """One provider's cookies in a request. `values` is by the rest of their names, in the order of their age.

    The hosts within `domain` share their cookies. Any other host has its own.
    """

    def __init__(self, provider: bytes, request: RequestHead, cookies: bytes, domain: bytes) -> None:
        scheme, authority = scheme_of(request), request.authority.lower()
        self.origin = scheme + b"://" + authority
        # Browsers send a cookie to every port of its host.
        self._host = authority if authority.endswith(b"]") else authority.rpartition(b":")[0] or authority
        self._prefix = (_HOST_ONLY if scheme == b"https" else b"") + PREFIX + provider + b"."
        self._attributes = b"; Path=/; HttpOnly; SameSite=Lax" + (b"; Secure" if scheme == b"https" else b"")
        if domain and (b"." + self._host).endswith(b"." + domain):
            self._host = b"." + domain
            self._prefix = (_SECURE if scheme == b"https" else b"") + PREFIX + provider + b".domain."
            self._attributes += b"; Domain=" + domain
        self.values: dict[bytes, bytes] = {}
        for cookie in cookies.split(b";"):
            if cookie.startswith(self._prefix):
                name, _, value = cookie[len(self._prefix) :].partition(b"=")
                self.values.setdefault(name, value)

    @property
    def session(self) -> bytes:
        """The encrypted session, or b"" if there is none."""
        return b"".join([self.values.get(b"%d" % part, b"") for part in range(PARTS_MAX)])

    @property
    def session_context(self) -> bytes:
        """The context of the session's encryption. After a logout, it voids a session that a late response sets."""
        return b"session %b %b" % (self._host, self.values.get(LOGOUT, b""))

    def set(self, name: bytes, value: bytes, age_s: float) -> tuple[bytes, bytes]:
        """Return the header that sets a cookie, or removes it if `age_s` is 0."""
        return b"set-cookie", self._prefix + name + b"=" + value + b"; Max-Age=%d" % int(age_s) + self._attributes

    def set_session(self, value: bytes, age_s: float) -> Headers:
        """Return the headers that replace the session. An empty value removes it."""
        headers = []
        for part in range(PARTS_MAX):
            name, piece = b"%d" % part, value[part * PART_BYTES : (part + 1) * PART_BYTES]
            if piece or name in self.values:
                headers.append(self.set(name, piece, age_s if piece else 0.0))
        return tuple(headers)
