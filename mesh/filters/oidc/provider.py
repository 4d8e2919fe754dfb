"""The requests to a provider's token and userinfo endpoints."""

from collections.abc import Callable
from functools import partial
from typing import Final
from urllib.parse import urlsplit

from mesh.errors import Code
from mesh.filters.base import Callouts, Outcome
from mesh.filters.oidc import Oidc, token_target, userinfo_target
from mesh.filters.oidc.shared_state import SharedState
from mesh.http.fields import Headers
from mesh.http.head import RequestHead, ResponseHead
from mesh.jwt.keys import Key
from mesh.jwt.rules import TokenRule
from mesh.jwt.tokens import InvalidJwt, verify
from mesh.oidc.client import LoginFailed, TokenRequest, Tokens, parse_tokens, parse_userinfo
from mesh.oidc.shared import CallProvider, LoginReply

TIMEOUT_S: Final = 10.0
KEY_WAIT_S: Final = 20  # for a new key: the agent asks workers every 5 s, and fetches at most every 10 s

Done = Callable[[Outcome], None]


class Provider:
    """The endpoints and the keys of one provider."""

    def __init__(self, name: str, settings: Oidc, callouts: Callouts, shared: SharedState | None) -> None:
        self._name = name
        self._shared = shared
        self.proxied: tuple[str, ...] = ()  # the endpoints that only the agent's forward proxy reaches
        self.settings = settings
        self.callouts = callouts
        self.keys: tuple[Key, ...] = ()
        self.met_unknown_key = False

    def request_tokens(self, request: TokenRequest, done: Done) -> None:
        """Send a request to the token endpoint, and pass on the response once the key of its ID token is known.

        A provider may use a new key immediately (OpenID Connect Core 1.0, 10.1.1), and the request cannot be repeated.
        """
        headers = tuple([(name.encode(), value.encode()) for name, value in request.headers])
        then = partial(self._await_key, done, KEY_WAIT_S)
        self._send(token_target(self._name), request.url, headers, request.body, then)

    def request_userinfo(self, url: str, access_token: str, done: Done) -> None:
        """Send a request to the userinfo endpoint."""
        headers = ((b"accept", b"application/json"), (b"authorization", f"Bearer {access_token}".encode()))
        self._send(userinfo_target(self._name), url, headers, b"", done)

    def _send(self, target: str, url: str, headers: Headers, body: bytes, done: Done) -> None:
        if url in self.proxied and self._shared is not None:
            named, ca_pem = {name.decode(): value.decode() for name, value in headers}, self.settings.ca_pem
            request = CallProvider(url=url, headers=named, body=body, ca_pem=ca_pem, timeout_s=TIMEOUT_S)
            self._shared.ask(request, TIMEOUT_S + 2.0, partial(_with_outcome, done))
            return
        parts, headers = urlsplit(url.encode()), (*headers, (b"user-agent", b"mesh"))
        method = b"POST" if body else b"GET"
        head = RequestHead(method, parts.path or b"/", parts.query or None, parts.netloc, headers, len(body))
        self.callouts.send(target, head, body, TIMEOUT_S, done)

    def _await_key(self, done: Done, left_s: int, outcome: Outcome) -> None:
        if left_s and self._lacks_key(outcome):
            self.met_unknown_key = True
            self.callouts.call_later(1.0, partial(self._await_key, done, left_s - 1, outcome))
        else:
            done(outcome)

    def _lacks_key(self, outcome: Outcome) -> bool:
        rule = TokenRule(issuer=self.settings.rule.issuer)
        try:
            verify(tokens_in(outcome).id_token.encode(), rule, self.keys, self.callouts.unix_time())
        except (InvalidJwt, LoginFailed) as error:
            return error.code == Code.JWT_UNKNOWN_KEY
        return False


def _with_outcome(done: Done, reply: LoginReply) -> None:
    done(Outcome(ResponseHead(reply.status or 503), reply.body, (), reply.failure))


def is_unavailable(outcome: Outcome) -> bool:
    """Return whether an endpoint has failed, instead of rejecting a request."""
    return bool(outcome.failure) or outcome.head.status >= 500 or outcome.head.status == 429


def tokens_in(outcome: Outcome) -> Tokens:
    """Return the tokens in a response of the token endpoint, or raise LoginFailed."""
    if outcome.failure:
        raise LoginFailed(f"the token endpoint cannot be reached ({outcome.failure})")
    return parse_tokens(outcome.head.status, outcome.body)


def userinfo_in(outcome: Outcome, subject: str) -> dict[str, object]:
    """Return the claims in a response of the userinfo endpoint, or raise LoginFailed."""
    if outcome.failure:
        raise LoginFailed(f"the userinfo endpoint cannot be reached ({outcome.failure})")
    if outcome.head.status != 200:
        raise LoginFailed(f"the userinfo endpoint returned HTTP {outcome.head.status}")
    return parse_userinfo(outcome.body, subject)
