"""The checks of a verbatim request (`mesh.http.h1`), which keep what it may contain from bypassing a route or a policy.

Routes and policies always see a normalized path. The path is forwarded as it was sent only if none of the
listener's routes and policies reads it.

A gateway does not know the policies of its backends, nor whether their sidecars are Envoys or belong to a peer. It
therefore forwards the normalized path, and the original in `SENT_PATH`. The backend's sidecar chooses between them.
That header counts only if Connection names it. Every other proxy then removes it, so no client can send it past routes.
"""

import re
from typing import Final

from msgspec.structs import replace

from mesh.errors import ProtocolError
from mesh.http.head import TUNNEL, WEBSOCKET, RequestHead
from mesh.http.path import PathRedirect, escape_non_ascii, escape_stray_percents, normalize_path
from mesh.http.path_policy import PathPolicy
from mesh.proxy.replies import DENIED, Reply

_PLAIN_METHOD: Final = re.compile(rb"[A-Z-]+")
_PATH: Final = re.compile(rb"/[^\x00- #?\x7f]*")
_ASTERISK: Final = (
    b"*",
    b"OPTIONS",
    b"/",
)  # the original path, the method and the target of `OPTIONS *` from a gateway
_LOOSEST: Final = PathPolicy(merge_slashes=True, escaped_slashes="unescape")


def is_tunnel(request: RequestHead) -> bool:
    """Return whether a request would let its caller send bytes that no HTTP rule sees. WebSockets always could."""
    return request.upgrade not in (b"", WEBSOCKET) or bool(request.proxy_target)


def _invalid(status: int, reason: str, location: bytes = b"") -> Reply:
    headers = ((b"location", location),) if location else ()
    return Reply(status, reason.encode("ascii", "replace") + b"\n", "DPE", headers, "invalid_request")


def leniently_normalized(path: bytes, policy: PathPolicy) -> bytes:
    """Return the form of a path that is forwarded as it was sent, for rules. Raise ProtocolError if it has none."""
    if policy.escaped_slashes == "redirect":
        policy = replace(policy, escaped_slashes="unescape")
    return normalize_path(escape_stray_percents(escape_non_ascii(path)), policy)


def _is_same_path(sent: bytes, path: bytes) -> bool:
    """Return whether a value of `SENT_PATH` is a spelling of the request's path."""
    try:
        return _PATH.fullmatch(sent) is not None and leniently_normalized(sent, _LOOSEST) == leniently_normalized(
            path, _LOOSEST
        )
    except ProtocolError:
        return False


class VerbatimChecks:
    """The checks of one listener. The arguments are as in `HttpConfig`."""

    def __init__(self, path_policy: PathPolicy, *, keeps_paths: bool, reads_requests: bool, is_edge: bool) -> None:
        self._path_policy = path_policy
        self._keeps_paths = keeps_paths
        self._reads_requests = reads_requests
        self._is_edge = is_edge

    def admit(self, request: RequestHead, *, may_tunnel: bool) -> tuple[RequestHead, Reply | None]:
        """Return the request for routes and policies, and the response if it is rejected.

        Unless the caller `may_tunnel`, an upgrade is ignored, as a server may do (RFC 9110 section 7.8).
        """
        head, method = request.copy(), request.method
        head.is_unchecked = False
        if self._is_edge:
            head.proxy_target = b""
            if method in (b"CONNECT", b"TRACE"):
                return head, _invalid(405, f"the method {method.decode()} is not allowed")
        if is_tunnel(head) and not may_tunnel:
            if head.proxy_target or head.upgrade == TUNNEL:
                return head, replace(DENIED, details="proxy_request_with_http_policy")
            head.upgrade, head.hop_lines = b"", ()
        if self._reads_requests and _PLAIN_METHOD.fullmatch(method) is None:
            # Some applications read `delete` as DELETE.
            return head, _invalid(400, "a method must be in upper case where routes or policies apply")
        try:
            self.normalize(head)
        except ProtocolError as error:
            return head, _invalid(400, str(error))
        except PathRedirect as redirect:
            return head, _invalid(307, str(redirect), redirect.path + head.target[len(head.path) :])
        return head, None

    def normalize(self, head: RequestHead) -> None:
        """Give a request the path that rules see, and a `sent_path` if that one is to be forwarded instead."""
        sent, original, head.sent_path = head.path, head.sent_path, b""
        if not self._keeps_paths:
            head.query = None if head.query is None else escape_non_ascii(head.query)
            head.path = normalize_path(escape_non_ascii(sent), self._path_policy)
            return
        try:
            head.path = leniently_normalized(sent, self._path_policy)
        except ProtocolError:
            if self._is_edge:
                raise
            head.path = escape_non_ascii(sent)
        if self._is_edge:
            head.path = b"/" if sent == b"*" else head.path  # a gateway's route for all paths has this prefix
        elif original and (_is_same_path(original, sent) or (original, head.method, head.target) == _ASTERISK):
            sent = original
        if head.path != sent:
            head.sent_path = sent
