"""The filter that requires a session, sends browsers to the provider, and serves the callback and the logout.

A login in progress is stored in a cookie of its own, so that each tab of a browser can have one.
"""

from functools import partial
from typing import Final
from urllib.parse import parse_qsl

import msgspec
from msgspec.structs import replace

from mesh.filters.base import Call, Callouts, HttpFilter, Pending, Resume
from mesh.filters.oidc import SESSION_S_MAX, Oidc
from mesh.filters.oidc.cookies import LOGOUT, PREFIX, Jar, scheme_of
from mesh.filters.oidc.session import Session
from mesh.filters.oidc.sessions import EXCHANGES_MAX, Refresh, Result, Sessions
from mesh.filters.oidc.shared_state import SharedState
from mesh.http.fields import Headers
from mesh.http.head import NO_CLAIMS, RequestHead, ResponseHead
from mesh.jwt.tokens import InvalidJwt
from mesh.oidc.client import Attempt, Client, LoginFailed
from mesh.proxy.replies import Reply

LOGIN_S_MAX: Final = 900.0  # for the user to log in at the provider
LOGINS_MAX: Final = 5  # in progress in one browser; a further one replaces the oldest
RETURN_BYTES_MAX: Final = 2000  # of the path and query to which a login returns, since they must fit in its cookie
RETRY_DELAY_S: Final = 1.0
RETRY_COOKIE_S: Final = 10.0

_LOGIN: Final = b"login-"
_RETRY: Final = b"retry"
_RESTARTED: Final = ".2"  # ends the state of a login that replaces a lost one, so that no browser loops
_NO_STORE: Final = (b"cache-control", b"no-store")
_UNDISCOVERED: Final = "the provider's discovery document has not been fetched"
_Login = tuple[bytes, bytes, float]  # the seed, the path and query to return to, and the Unix time of its expiry


class LoginState:
    """The state of the login filters for one request."""

    def __init__(self) -> None:
        self.cookies = b""  # which have been removed from the request
        self.of_rule = ""  # the provider that the request's rule requires
        self.has_rule_login = False  # whether that provider has seen the request
        self.headers: frozenset[bytes] | None = None  # once a session is accepted, those that later ones must not set


class OidcFilter(HttpFilter):
    """The login with one provider. `sessions` is None while its Secret is not usable."""

    def __init__(self, name: str, settings: Oidc, sessions: Sessions | None, callouts: Callouts | None) -> None:
        self._name = name
        self._settings = settings
        self._sessions = sessions
        self._given_callouts = callouts
        self.callback_path = settings.callback_path.encode()
        self.logout_path = settings.logout_path.encode()
        self._cookie_s = max(settings.session_s, SESSION_S_MAX)
        self._state_prefix = f"{PREFIX.decode()}{name}."
        self._replaces_authorization = settings.rule.keeps
        names = [*settings.claim_headers, *(["authorization"] if settings.rule.keeps else [])]
        self._header_names = frozenset([name.replace("_", "-").encode() for name in names])

    @property
    def _callouts(self) -> Callouts:
        assert self._given_callouts is not None, "only `explain` runs without them"
        return self._given_callouts

    def explain(self, call: Call) -> bool:
        call.notes += (self._settings.describe(),)
        return True

    def is_addressed(self, call: Call) -> bool:
        """Return whether a request is a callback or a logout for this provider, whichever route it has.

        A browser without any of the provider's cookies may mean the logout of an application.
        """
        request = call.request
        if request.path == self.callback_path:
            return _parameters(request).get("state", "").startswith(self._state_prefix)
        return request.path == self.logout_path and bool(self._jar(call).values)

    def on_request(self, call: Call) -> bool:
        request, sessions, callouts = call.request, self._sessions, self._given_callouts
        if sessions is None or callouts is None:
            return self._deny(call, 503, "the gateway cannot use the client's Secret")
        path = request.path
        if path == self.callback_path:
            return self._callback(call, sessions)
        if path == self.logout_path:
            return self.log_out(call, [self])
        key = (scheme_of(request), request.authority, call.state(LoginState).cookies)
        session = sessions.cached.get(key) or sessions.open(self._jar(call), key)
        if session is None:
            cause = "the session cookie is invalid" if self._jar(call).session else "there is no session"
            return self._without_session(call, sessions, cause)
        now_s, shared = callouts.unix_time(), sessions.shared
        if shared is not None:
            if shared.is_void(session.user, session.started_s):
                return self._without_session(call, sessions, "the user has logged out")
            if not shared.keep_current(now_s, callouts):
                call.wait = partial(self._await_logouts, call, shared)
                return False
        if now_s < session.refresh_s:
            return self._admit(call, sessions, session)
        return self._renew(call, sessions, session, now_s)

    def _await_logouts(self, call: Call, shared: SharedState, resume: Resume) -> Pending | None:
        call.remaining = (self, *call.remaining)
        return shared.await_sync(resume)

    def _without_session(self, call: Call, sessions: Sessions, cause: str) -> bool:
        """Admit a request by its bearer token, or require a login. Beside a session, that token is the backend's."""
        scheme, _, token = (call.request.header(b"authorization") or b"").partition(b" ")
        if not self._settings.bearer_audiences or scheme.lower() != b"bearer":
            return self._require_login(call, sessions, cause)
        if sessions.client is None:
            return self._deny(call, 503, _UNDISCOVERED)
        try:
            session = sessions.of_bearer(token.strip())
        except InvalidJwt as error:
            return self._deny_bearer(call, str(error))
        shared = sessions.shared
        if shared is not None and session.token_user:
            if shared.is_token_void(session.token_user, session.issued_s):
                return self._deny_bearer(call, "the user has logged out")
            if not shared.keep_current(self._callouts.unix_time(), self._callouts):
                call.wait = partial(self._await_logouts, call, shared)
                return False
        if isinstance(problem := session.claims_for(call.request, sessions.scope), str):
            return self._deny(call, 403, problem)
        headers = call.forwarded.headers
        call.forwarded = call.forwarded.with_headers(tuple([pair for pair in headers if pair[0] != b"authorization"]))
        return self._admit(call, sessions, session)

    def _deny_bearer(self, call: Call, cause: str) -> bool:
        challenge = f'Bearer realm="{self._name}", error="invalid_token"'.encode()
        return self._deny(call, 401, f"the bearer token is invalid: {cause}", ((b"www-authenticate", challenge),))

    def _jar(self, call: Call) -> Jar:
        return Jar(
            self._name.encode(), call.request, call.state(LoginState).cookies, self._settings.cookie_domain.encode()
        )

    def _session(self, call: Call) -> Session | None:
        """Return the request's session, which may have expired."""
        key = (scheme_of(call.request), call.request.authority, call.state(LoginState).cookies)
        return None if self._sessions is None else self._sessions.open(self._jar(call), key)

    def _admit(self, call: Call, sessions: Sessions, session: Session) -> bool:
        own = session.claims_for(call.request, sessions.scope)
        if isinstance(own, str):  # a new login either gets the claim, or fails with the cause
            return self._require_login(call, sessions, own)
        state = call.state(LoginState)
        added, taken = session.headers, state.headers
        state.headers = self._header_names if taken is None else taken | self._header_names
        if taken is not None:  # only the first login has claims, so that another cannot add those that the user lacks
            added = tuple([pair for pair in added if pair[0].replace(b"_", b"-") not in taken])
        else:
            claims, call.request = call.request.claims, call.request.copy()
            call.request.claims = own if claims is NO_CLAIMS else own.over(claims)
        if added:
            headers = call.forwarded.headers
            if self._replaces_authorization and added[-1][0] == b"authorization":
                headers = tuple([pair for pair in headers if pair[0] != b"authorization"])
            call.forwarded = call.forwarded.with_headers(headers + added)
        return True

    def _deny(self, call: Call, status: int, cause: str, headers: Headers = ()) -> bool:
        flags = "UAEX" if status >= 500 else ""
        call.reply = Reply(status, f"login: {cause}".encode(), flags, (*headers, _NO_STORE), "login_denied")
        call.decision = f"denied: login with {self._name}: {cause}"
        return False

    def _redirect(self, call: Call, status: int, url: bytes, headers: Headers, decision: str) -> bool:
        call.reply = Reply(status, b"", "", ((b"location", url), *headers, _NO_STORE), "login_redirect")
        call.decision = f"login with {self._name}: {decision}"
        return False

    # ---- login

    def _require_login(self, call: Call, sessions: Sessions, cause: str, restart_at: bytes = b"") -> bool:
        request, client = call.request, sessions.client
        if not _is_navigation(request):
            return self._deny(call, 401, cause, ((b"www-authenticate", f'Cookie realm="{self._name}"'.encode()),))
        if client is None:
            return self._deny(call, 503, _UNDISCOVERED)
        jar, seed = self._jar(call), self._callouts.random_bytes(32)
        attempt = self._attempt(seed, is_restarted=bool(restart_at))
        can_return = len(request.target) <= RETURN_BYTES_MAX and request.path.startswith(b"/")
        target = restart_at or (request.target if can_return else b"/")
        login = msgspec.msgpack.encode((seed, target, self._callouts.unix_time() + LOGIN_S_MAX))
        older = [name for name in jar.values if name.startswith(_LOGIN)][: 1 - LOGINS_MAX]
        headers = [jar.set(name, b"", 0.0) for name in older[:LOGINS_MAX]]
        value = sessions.cipher.encrypt(login, _LOGIN + jar.origin)
        headers.append(jar.set(_cookie_of(attempt.state), value, LOGIN_S_MAX))
        url = client.authorization_url(attempt, self._redirect_uri(jar), dict(self._settings.parameters))
        return self._redirect(call, 302, url.encode(), tuple(headers), f"redirected, because {cause}")

    def _attempt(self, seed: bytes, *, is_restarted: bool) -> Attempt:
        attempt = Attempt.of(seed)
        return replace(attempt, state=self._state_prefix + attempt.state + (_RESTARTED if is_restarted else ""))

    def _callback(self, call: Call, sessions: Sessions) -> bool:
        jar, parameters, client = self._jar(call), _parameters(call.request), sessions.client
        call.request = call.request.copy()
        call.request.query = None  # the access log must not have the code
        state = parameters.get("state", "")
        data = sessions.cipher.decrypt(jar.values.get(_cookie_of(state), b""), _LOGIN + jar.origin)
        if data is None:
            return self._without_login(
                call, sessions, parameters, b"/", "the state belongs to no login of this browser"
            )
        seed, target, until_s = msgspec.msgpack.decode(data[0], type=_Login)
        if self._callouts.unix_time() > until_s:
            return self._without_login(call, sessions, parameters, target, "the login has expired")
        if client is None:
            return self._deny(call, 503, _UNDISCOVERED)
        attempt = self._attempt(seed, is_restarted=state.endswith(_RESTARTED))
        try:
            code = client.code_of(parameters, attempt)
        except LoginFailed as error:
            return self._deny(call, 403, str(error))
        if sessions.failures.is_over_limit(call) or sessions.exchanges >= EXCHANGES_MAX:
            return self._deny(call, 429, "too many logins; reload the page", ((b"retry-after", b"1"),))
        call.wait = partial(self._exchange_code, call, sessions, client, attempt, code, target)
        return False

    def _without_login(
        self, call: Call, sessions: Sessions, parameters: dict[str, str], target: bytes, cause: str
    ) -> bool:
        """Respond to a callback that is repeated or late, or whose cookie is lost. Another tab may have logged in."""
        session = self._session(call)
        if session is not None and self._callouts.unix_time() < session.ends_s:
            return self._redirect(call, 302, self._jar(call).origin + b"/", (), "logged in already")
        state = parameters.get("state", "")
        is_first = state.startswith(self._state_prefix) and not state.endswith(_RESTARTED)
        if is_first and "code" in parameters and _is_navigation(call.request):
            return self._require_login(call, sessions, cause, target)
        return self._deny(call, 403, f"{cause}; open the page again")

    def _exchange_code(
        self, call: Call, sessions: Sessions, client: Client, attempt: Attempt, code: str, target: bytes, resume: Resume
    ) -> Pending:
        jar = self._jar(call)

        def done(result: Result) -> None:
            session = result.session
            problem = "" if session is None else session.claims_for(call.request, sessions.scope)
            if session is None or isinstance(problem, str):
                cause = ": ".join([one for one in (problem, result.failure) if one and isinstance(one, str)])
                sessions.failures.count(call)
                self._callouts.warn(f"a login at {client.provider.issuer} has failed: {cause}")
                self._deny(call, 503 if result.is_unavailable else 403, cause)
            else:
                # The session needs the cookie of the last logout for as long as it lasts.
                kept = [jar.set(LOGOUT, jar.values[LOGOUT], self._cookie_s)] if LOGOUT in jar.values else []
                # Some clients ignore a removal that another cookie follows. With the origin, `//host` stays a path.
                headers = (*kept, *self._session_cookies(jar, session), jar.set(_cookie_of(attempt.state), b"", 0.0))
                self._redirect(call, 302, jar.origin + target, headers, "logged in")

        request = client.code_request(code, attempt, self._redirect_uri(jar))
        return sessions.exchange(request, attempt, jar.session_context, done, resume)

    def _redirect_uri(self, jar: Jar) -> str:
        return (jar.origin + self.callback_path).decode()

    def _session_cookies(self, jar: Jar, session: Session) -> Headers:
        """Return the headers that set a session. Its cookies outlast it, because a logout needs the ID token."""
        return jar.set_session(session.cookie, self._cookie_s)

    def log_out(self, call: Call, providers: list[OidcFilter]) -> bool:
        """End the sessions of these providers, and redirect to the logout of one, preferably one with a session."""
        headers: Headers = ()
        url = ""
        for one in providers:
            jar, session = one._jar(call), one._session(call)
            marker = jar.set(LOGOUT, self._callouts.random_bytes(8).hex().encode(), one._cookie_s)
            headers = (marker, *headers, *jar.set_session(b"", 0.0))
            sessions = one._sessions
            if sessions is not None and session is not None and sessions.shared is not None:
                sessions.shared.log_out(sessions.logouts_of(session), self._callouts)
                call.wait = sessions.shared.await_sync
            client = None if sessions is None else sessions.client
            if client is not None and (session is not None or not url):
                url = client.logout_url("" if session is None else session.id_token) or url
        if url and _is_navigation(call.request):
            return self._redirect(call, 302, url.encode(), headers, "logged out")
        call.reply = Reply(200, b"You are logged out.", "", (*headers, _NO_STORE), "login_logout")
        call.decision = f"login with {self._name}: logged out"
        return False

    # ---- refresh

    def _renew(self, call: Call, sessions: Sessions, session: Session, now_s: float) -> bool:
        """Decide about a request whose session is due for a refresh."""
        newest, refresh = session, sessions.refresh_of(session, now_s)
        while refresh is not None and refresh.successor is not None:
            newest, refresh = refresh.successor, sessions.refresh_of(refresh.successor, now_s)
        if now_s < newest.refresh_s:
            return self._admit_renewed(call, sessions, newest)
        if refresh is not None and (refresh.failure or (refresh.is_slow and now_s < newest.expires_s)):
            return self._without_refresh(call, sessions, newest, refresh)
        if not newest.refresh_token or now_s >= newest.ends_s or sessions.client is None:
            if now_s < newest.expires_s:
                return self._admit(call, sessions, newest)
            return self._without_session(call, sessions, "the session has expired")
        call.wait = partial(self._await_refresh, call, sessions, newest)
        return False

    def _await_refresh(self, call: Call, sessions: Sessions, session: Session, resume: Resume) -> Pending:
        def done(refresh: Refresh) -> None:
            if refresh.successor is None:
                self._without_refresh(call, sessions, session, refresh)
            else:
                self._admit_renewed(call, sessions, refresh.successor)
            resume()

        return sessions.await_refresh(session, self._jar(call).session_context, done)

    def _admit_renewed(self, call: Call, sessions: Sessions, session: Session) -> bool:
        call.header_hooks += (partial(_with_cookies, self._session_cookies(self._jar(call), session)),)
        return self._admit(call, sessions, session)

    def _without_refresh(self, call: Call, sessions: Sessions, session: Session, refresh: Refresh) -> bool:
        """Decide after a failed or slow refresh. The cookie stays, because another worker may have replaced it."""
        if self._callouts.unix_time() < session.expires_s:
            return self._admit(call, sessions, session)
        cause, request, jar = f"the session has expired, and {refresh.failure}", call.request, self._jar(call)
        if not refresh.is_rejected:
            return self._deny(call, 503, cause)
        if _is_navigation(request) or request.header(b"sec-fetch-mode") is None or _RETRY in jar.values:
            return self._require_login(call, sessions, cause)
        # A script's request may have lost the race for a rotating refresh token. The browser repeats it once.
        headers = (jar.set(_RETRY, b"1", RETRY_COOKIE_S),)
        self._redirect(call, 307, jar.origin + request.target, headers, f"repeated, because {cause}")
        call.wait = partial(self._callouts.call_later, RETRY_DELAY_S)
        return False


def _with_cookies(cookies: Headers, call: Call, head: ResponseHead) -> ResponseHead:
    """Add the session's cookies to a response, which no cache may then pass to another user."""
    kept = [pair for pair in head.headers if not pair[0].endswith((b"cache-control", b"surrogate-control"))]
    return head.with_headers((*kept, *cookies, _NO_STORE))


def _is_navigation(request: RequestHead) -> bool:
    """Return whether a browser loads a page. Browsers send Sec-Fetch-Mode only over HTTPS and to localhost."""
    if request.method not in (b"GET", b"HEAD") or request.upgrade or not request.authority:
        return False
    mode = request.header(b"sec-fetch-mode")
    return b"text/html" in (request.header(b"accept") or b"") if mode is None else mode == b"navigate"


def _parameters(request: RequestHead) -> dict[str, str]:
    return dict(parse_qsl((request.query or b"").decode("latin-1")))


def _cookie_of(state: str) -> bytes:
    return _LOGIN + state[-12:].encode()
