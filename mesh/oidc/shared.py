"""The state that a gateway's workers share through agents and the leader: refreshes in progress, and logouts.

The leader sees only digests and encrypted sessions. It keeps refreshes in memory, and stores logouts.
"""

from typing import Annotated, Final

import msgspec

from mesh.wire import Codec

CLAIM_S: Final = 45.0  # a refresh waits for the token endpoint, a new key and the userinfo endpoint
REFRESH_BYTES_MAX: Final = 32 * 1024 * 1024  # at the leader: about ten thousand sessions
USER_LOGOUTS_MAX: Final = 16
ADDED_MAX: Final = 32  # logouts in one request
_OVERHEAD_BYTES: Final = 300

Digest = Annotated[bytes, msgspec.Meta(min_length=16, max_length=16)]


class Logouts(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """The sessions that one user has ended, each by the Unix time of its login. All have expired at `until_s`."""

    user: Digest
    started_s: Annotated[tuple[float, ...], msgspec.Meta(min_length=1, max_length=USER_LOGOUTS_MAX)]  # ascending
    until_s: Annotated[int, msgspec.Meta(ge=0)]

    def voids(self, started_s: float) -> bool:
        """Return whether a session has ended. A full list also voids all earlier ones, so that it need not grow."""
        return started_s in self.started_s or (
            len(self.started_s) == USER_LOGOUTS_MAX and started_s < self.started_s[0]
        )

    def merged(self, other: Logouts | None) -> Logouts:
        """Return the logouts of both records of a user."""
        if other is None:
            return self
        started_s = tuple(sorted({*self.started_s, *other.started_s})[-USER_LOGOUTS_MAX:])
        return Logouts(user=self.user, started_s=started_s, until_s=max(self.until_s, other.until_s))


class ClaimRefresh(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """A request for the result of a session's refresh, or else for the permission to perform it."""

    session: Digest
    holder: Digest


class EndRefresh(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """The encrypted `result` of a refresh, which is kept for `kept_s`. Without one, another worker may try."""

    session: Digest
    holder: Digest
    result: Annotated[bytes, msgspec.Meta(max_length=64 * 1024)] = b""
    kept_s: float = 0.0


class SyncLogouts(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """A request to store logouts, and for those of the gateway that were stored after an index."""

    added: Annotated[tuple[Logouts, ...], msgspec.Meta(max_length=ADDED_MAX)]
    after: int


class CallProvider(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """A request that the agent sends to a provider through its forward proxy. With a `body`, it is a POST."""

    url: str
    headers: dict[str, str]
    body: bytes
    ca_pem: str
    timeout_s: float

    def __repr__(self) -> str:
        return f"CallProvider({self.url!r})"


class LoginReply(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The reply to any of these requests. `body` is the result of a refresh, or a provider's response."""

    failure: str = ""
    is_granted: bool = False
    status: int = 0
    body: bytes = b""
    logouts: tuple[Logouts, ...] = ()
    index: int = 0


LeaderRequest = ClaimRefresh | EndRefresh | SyncLogouts
LoginRequest = LeaderRequest | CallProvider

LOGIN_REQUESTS: Final[Codec[LoginRequest]] = Codec(LoginRequest)
LOGIN_REPLIES: Final[Codec[LoginReply]] = Codec(LoginReply)


class _Claim(msgspec.Struct, frozen=True, kw_only=True):
    holder: bytes
    until: float
    result: bytes = b""


class RefreshClaims:
    """The leader's record of the worker that refreshes each session. Above its limit, it drops the oldest."""

    def __init__(self) -> None:
        self._claims: dict[bytes, _Claim] = {}
        self._bytes = 0

    def claim(self, request: ClaimRefresh, now: float) -> LoginReply:
        """Grant a refresh unless another worker performs it, or has a result."""
        found = self._claims.get(request.session)
        if found is not None and now < found.until and (found.result or found.holder != request.holder):
            return LoginReply(body=found.result)
        self._put(request.session, _Claim(holder=request.holder, until=now + CLAIM_S), now)
        return LoginReply(is_granted=True)

    def end(self, request: EndRefresh, now: float) -> None:
        """Keep a result, even without a claim, which a former leader may have granted."""
        found = self._claims.get(request.session)
        if request.result:
            claim = _Claim(holder=request.holder, until=now + request.kept_s, result=request.result)
            self._put(request.session, claim, now)
        elif found is not None and found.holder == request.holder and not found.result:
            self._remove(request.session)

    def _put(self, session: bytes, claim: _Claim, now: float) -> None:
        if session in self._claims:
            self._remove(session)
        while self._claims:
            oldest = next(iter(self._claims))
            if self._bytes <= REFRESH_BYTES_MAX and now < self._claims[oldest].until:
                break
            self._remove(oldest)
        self._claims[session] = claim
        self._bytes += len(claim.result) + _OVERHEAD_BYTES

    def _remove(self, session: bytes) -> None:
        self._bytes -= len(self._claims.pop(session).result) + _OVERHEAD_BYTES
