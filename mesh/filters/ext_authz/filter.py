"""The filter that asks a provider about a request, and applies its decision."""

from functools import partial
from typing import Final
from urllib.parse import quote_from_bytes, unquote_to_bytes

from mesh.authz.policy_set import CallerPolicies, PolicySet
from mesh.authz.verdict import Verdict
from mesh.errors import ConfigError, ProtocolError
from mesh.filters.access import with_origin
from mesh.filters.base import Call, Callouts, HttpFilter, Outcome, Pending, Resume
from mesh.filters.ext_authz import Delegation
from mesh.filters.ext_authz.decision import Decision, denial
from mesh.filters.ext_authz.grpc import check_request, check_response
from mesh.filters.headers import HeaderEdits
from mesh.filters.headers.edits import PROTECTED, EditContext, compile_edits
from mesh.http.fields import first_value
from mesh.http.head import Headers, RequestHead, ResponseHead
from mesh.names import ServiceRef
from mesh.proxy.client_cert import without
from mesh.proxy.replies import Reply

_UNMATCHED: Final = Verdict(allowed=True, rule="")
_IN_QUERY: Final = "%!$'()*+,/:;?@"  # a provider's parameters may be escaped already


class _Names:
    """A list of header names, each of which may begin or end with `*`."""

    def __init__(self, *names: str) -> None:
        self._exact = frozenset([one.encode() for one in names])
        self._prefixes = tuple([one[:-1].encode() for one in names if one.endswith("*")])
        self._suffixes = tuple([one[1:].encode() for one in names if one.startswith("*")])

    def among(self, headers: Headers) -> Headers:
        return tuple([pair for pair in headers if pair[0] not in PROTECTED and self._has(pair[0])])

    def _has(self, name: bytes) -> bool:
        return name in self._exact or name.startswith(self._prefixes) or name.endswith(self._suffixes)


class ExtAuthzFilter(HttpFilter):
    """The check with one provider. It sees the request's headers, and the body waits unread."""

    def __init__(self, delegation: Delegation, callouts: Callouts | None) -> None:
        provider = self._provider = delegation.provider
        self._callouts = callouts
        self._policies: CallerPolicies | None = None
        try:
            policies = PolicySet(delegation.policies, service="", http=True, audit=False)
            self._policies = policies.for_caller(ServiceRef(""))  # they never name callers
        except (ConfigError, UnicodeError):
            self._policies = None  # every request is checked
        self._added = compile_edits(HeaderEdits(set=provider.added_headers), response=False)
        # Envoy adds the same names to these lists.
        self._checked = _Names("authorization", *provider.request_headers, *dict(provider.added_headers))
        self._upstream = _Names(*provider.upstream_headers)
        self._allowed = _Names(*provider.allowed_headers)
        self._denied = _Names("www-authenticate", "location", *(provider.denied_headers or ("*",)))

    def _matches(self, call: Call) -> bool:
        policies = self._policies
        return policies is None or not policies.decide(with_origin(call.request, call.connection), _UNMATCHED).allowed

    def on_request(self, call: Call) -> bool:
        if not self._matches(call):
            return True
        call.wait = partial(self._check, call)
        return False

    def explain(self, call: Call) -> bool:
        if self._matches(call):
            call.notes += (f"if the authorization provider {self._provider.name} allows it",)
        return True

    def _check(self, call: Call, resume: Resume) -> Pending:
        provider, request, connection = self._provider, call.request, call.connection
        headers = without(request.headers)  # the caller's own x-forwarded-client-cert has not been replaced yet
        scheme = b"http" if request.origin is None else request.header(b"x-forwarded-proto") or b"http"
        if provider.is_grpc:
            head, body = check_request(call, headers, scheme, provider.service.encode())
        else:
            if self._added is not None:
                context = EditContext(
                    request, scheme.decode("latin-1"), connection.remote_address, connection.local_address,
                    connection.peer_uri_san, requested_server_name=connection.server_name,
                )  # fmt: skip
                headers = self._added.apply(headers, context)
            path, body = provider.path_prefix.encode() + request.path, b""
            head = RequestHead(request.method, path, request.query, request.authority, self._checked.among(headers), 0)
        assert self._callouts is not None, "only `explain` runs without them"
        return self._callouts.send(provider.target, head, body, provider.timeout_s, partial(self._done, call, resume))

    def _done(self, call: Call, resume: Resume, outcome: Outcome) -> None:
        failure = self._failure(outcome)
        if failure:
            self._fail(call, failure, allows=self._provider.fail_open)
        else:
            try:
                self._apply(call, check_response(outcome.body) if self._provider.is_grpc else self._of_http(outcome))
            except ProtocolError as error:
                self._fail(call, str(error), allows=False)  # it may have been a denial
        resume()

    def _failure(self, outcome: Outcome) -> str:
        """Return why the provider has not decided, or ""."""
        head = outcome.head
        if outcome.failure:
            return outcome.failure
        if head.status >= 500 or (self._provider.is_grpc and head.status != 200):
            return f"status {head.status}"
        status = first_value(outcome.trailers or head.headers, b"grpc-status") if self._provider.is_grpc else b"0"
        return "" if status == b"0" else f"gRPC status {(status or b'missing').decode('latin-1')}"

    def _fail(self, call: Call, reason: str, *, allows: bool) -> None:
        provider = self._provider
        text = f"the authorization provider {provider.name} failed: {reason}"
        assert self._callouts is not None
        self._callouts.warn(f"a request is {'allowed unchecked' if allows else 'denied'}, because {text}")
        if not allows:
            call.reply, call.decision = (
                Reply(provider.status_on_error, b"", "UAEX", (), "ext_authz_error"),
                f"denied: {text}",
            )

    def _of_http(self, outcome: Outcome) -> Decision:
        head = outcome.head
        if head.status != 200:
            return denial(head.status, self._denied.among(head.headers), outcome.body)
        decision = Decision()
        decision.added, decision.response_added = self._upstream.among(head.headers), self._allowed.among(head.headers)
        decision.removed = {name for name, _ in decision.added}
        return decision

    def _apply(self, call: Call, decision: Decision) -> None:
        if decision.reply is not None:
            call.reply, call.decision = decision.reply, f"denied: the authorization provider {self._provider.name}"
            return
        call.request, call.forwarded = _changed(call.request, decision), _changed(call.forwarded, decision)
        if decision.response_added:
            call.header_hooks += (partial(_changed_response, decision),)


def _changed(request: RequestHead, decision: Decision) -> RequestHead:
    """Apply an approval. Many applications read `_` in a header's name as `-`, so both spellings are removed."""
    removed = {name.replace(b"_", b"-") for name in decision.removed}
    kept = [pair for pair in request.headers if pair[0].replace(b"_", b"-") not in removed]
    head = request.with_headers((*kept, *decision.added))
    if decision.removed_parameters:
        parts = [] if not request.query else request.query.split(b"&")
        parts = [one for one in parts if unquote_to_bytes(one.partition(b"=")[0]) not in decision.removed_parameters]
        for name, value in decision.added_parameters:
            parts.append(f"{quote_from_bytes(name, _IN_QUERY)}={quote_from_bytes(value, _IN_QUERY)}".encode())
        head.query = b"&".join(parts) or None
    return head


def _changed_response(decision: Decision, call: Call, head: ResponseHead) -> ResponseHead:
    kept = [pair for pair in head.headers if pair[0] not in decision.response_removed]
    return head.with_headers((*kept, *decision.response_added))
