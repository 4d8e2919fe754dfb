"""The API queries of `mesh check`, and the findings about queries that fail."""

import time
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Final, TypeVar

import httpx
import msgspec

from agent.cli.common.client import Api, CallFailed, ErrorResponse, segment
from agent.cli.common.failing_hops import find_failing_hop
from agent.cli.common.installation import offline_advice, unknown_stored_token
from agent.common.http.api_client import is_filtered
from agent.common.parsing.error_texts import missing_permission
from agent.interfaces.analysis.checks.cluster import AgentSelf
from agent.interfaces.analysis.checks.finding import Finding
from agent.interfaces.analysis.checks.pod_network import CatalogInstance
from agent.interfaces.analysis.checks.traffic import Call
from agent.interfaces.analysis.traffic_metrics import FailingHop, RouteRow, Routes
from mesh.errors import OUTAGES, Code
from mesh.names import fold

T = TypeVar("T")

SAMPLE_S: Final = 3.0
SAMPLE_CALLS_MAX: Final = 20
REASON_CHARS_MAX: Final = 200
_SELF, _MEMBERS, _HEALTH = "/v1/agent/self", "/v1/agent/members", "/v1/operator/autopilot/health"
_ANALYSIS = "/v1/resources/analysis"
# If half of these cannot be read, a result without failures would mean nothing.
_ESSENTIAL: Final = {_SELF: "the agent", _MEMBERS: "members", _HEALTH: "servers", "/v1/mesh/overview": "services"}
_TOKEN_FIX: Final = (
    "pass a token with agent:read, node:read, operator:read and service:read in -token or MESH_HTTP_TOKEN"
)
_UNKNOWN_TOKEN: Final = (Code.UNKNOWN_TOKEN, Code.ACL_NOT_BOOTSTRAPPED)


class _Named(msgspec.Struct, rename="pascal", frozen=True):
    name: str


class _Link(msgspec.Struct, rename="pascal", frozen=True):
    service: _Named


class Queries:
    """A client that queries one agent, caches the responses, and reports failed queries as findings."""

    def __init__(self, api: Api) -> None:
        self.is_here = api.is_here
        self.has_missed_leader = False  # a query has failed for lack of one
        self._api = api
        self._results: dict[str, object] = {}
        self._unchecked: dict[str, str] = {}  # the reason, by path
        self._is_denied = False
        self._is_token_local = False  # the agent accepts the token, and the servers do not
        self._filtered: set[str] = set()

    def obstacle(self) -> Finding | None:
        """Return the failure that prevents all checks, if there is one.

        Raise CallFailed if no agent responds at the address.
        """
        try:
            self._api.attempt("GET", _SELF).json()["DebugConfig"]
        except ErrorResponse as error:
            if error.code in _UNKNOWN_TOKEN and self._api.uses_stored_token:
                text, fix = unknown_stored_token()
                return Finding("access", "token", "failure", f"the {text}, so nothing could be checked", fix)
            if (found := explain_rejection(error)) or error.code == Code.PERMISSION_DENIED:
                return found
            problem = f"status {error.status}"
        except (ValueError, LookupError, TypeError):
            problem = "an invalid response"
        else:
            return None
        raise CallFailed(
            f"{self._api.address} is not the HTTP API of a Mesh agent: it returned {problem} for {_SELF}\n"
            "set the agent's address with -http-addr or MESH_HTTP_ADDR; the default port is 8500"
        )

    def leader(self) -> str | None:
        """Return the leader's address, "" if there is no leader, or None if no server responds."""
        try:
            return str(self._api.attempt("GET", "/v1/status/leader").json())
        except (ErrorResponse, ValueError):
            return None

    def cached(self, path: str, shape: type[T]) -> T | None:
        """Return the cached response for the API path `path`, or None if there is none of the type `shape`."""
        result = self._results.get(path)
        return result if isinstance(result, shape) else None

    def optional(self, path: str, shape: type[T], **params: str) -> T | None:
        """Query `path`, and return None if that fails."""
        try:
            return msgspec.convert(self._api.attempt("GET", path, params).json(), shape)
        except (ErrorResponse, ValueError):
            return None

    def failing_hop(self, caller: str, service: str) -> FailingHop | None:
        """Return the hop at which a call to another cluster fails, if one is known."""
        return find_failing_hop(self._api, caller, service)

    def instances(self, service: str) -> tuple[CatalogInstance, ...]:
        """Return the instances of a service."""
        return self.optional(f"/v1/catalog/service/{segment(service)}", tuple[CatalogInstance, ...]) or ()

    def routes(self, service: str) -> tuple[RouteRow, ...]:
        """Return the routes of a service, the worst first."""
        return (self.optional(f"/v1/mesh/routes/{segment(service)}", Routes) or Routes()).routes

    def terminating_gateways(self, service: str) -> list[str]:
        """Return the names of the terminating gateways that link a service."""
        entries = self.optional("/v1/config/terminating-gateway", tuple[_Named, ...]) or ()
        paths = {one.name: f"/v1/catalog/gateway-services/{segment(one.name)}" for one in entries}
        links = ((name, one) for name, path in paths.items() for one in self.optional(path, tuple[_Link, ...]) or ())
        return [name for name, one in links if fold(one.service.name) == fold(service)]

    @property
    def is_host_token(self) -> bool:
        """True if the queries carry the own token of a host that is no server."""
        own = self.cached(_SELF, AgentSelf)
        return own is not None and not own.debug_config.get("ServerMode") and self._api.uses_host_token

    def is_partial(self, path: str) -> bool:
        """Return whether ACLs filtered the cached response for the API path `path`."""
        return path in self._filtered

    def evaluate(
        self,
        group: str,
        path: str,
        shape: type[T],
        look: Callable[[T], Finding | Iterable[Finding]],
        method: str = "GET",
        params: Mapping[str, str] | None = None,
    ) -> Iterator[Finding]:
        """Query `path`, and yield what `look` finds in the response, or why it could not be checked."""
        name = path.rpartition("/")[2]
        try:
            # Autopilot reports unhealthy servers with status 429 and the usual body.
            response = self._api.attempt(method, path, params, accept=(429,) if path == _HEALTH else ())
            result = self._results[path] = msgspec.convert(response.json(), shape)
        except ErrorResponse as error:
            self.has_missed_leader |= error.code == Code.NO_LEADER
            if error.code in _UNKNOWN_TOKEN and _SELF in self._results:
                self._is_token_local = True  # `coverage` reports all such queries together
                return
            yield self._not_checked(group, path, reason_of(error), is_denied=error.status == httpx.codes.FORBIDDEN)
            return
        except ValueError:  # includes msgspec's errors
            yield self._not_checked(group, path, f"the agent's response (status {response.status_code}) is invalid")
            return
        if path == _MEMBERS and not result:  # an agent always knows itself
            yield self._not_checked(group, path, "the ACL token lacks node:read", is_denied=True)
            return
        if is_filtered(response):
            self._filtered.add(path)
        if (path in _ESSENTIAL or path == _ANALYSIS) and self.is_partial(path):
            yield Finding(group, name, "unknown", "checked only in part: ACLs filtered the results", _TOKEN_FIX)
        found = look(result)
        yield from (found,) if isinstance(found, Finding) else found

    def read_if_supported(self, group: str, path: str, shape: type[T]) -> Generator[Finding, None, T | None]:
        """Query a path that older agents or servers lack, and return the response, or None if that fails.

        Only a denial is reported as not checked.
        """
        try:
            return msgspec.convert(self._api.attempt("GET", path).json(), shape)
        except ErrorResponse as error:
            if error.code == Code.PERMISSION_DENIED:
                yield self._not_checked(group, path, reason_of(error), is_denied=True)
        except ValueError:
            pass
        return None

    def _not_checked(self, group: str, path: str, reason: str, *, is_denied: bool = False) -> Finding:
        self._unchecked[path] = reason
        self._is_denied |= is_denied
        return Finding(group, path.rpartition("/")[2], "unknown", f"not checked: {reason}")

    def coverage(self) -> Iterator[Finding]:
        """Yield a failure if so many essential queries failed that the other findings prove little.

        The agent's recovery token is meant for checking only the agent, so its limits are no failure.
        """
        if self._is_token_local:
            text = "only this agent was checked: the servers do not know the token, as is normal for a recovery token"
            fix = f"to check the whole mesh, {_TOKEN_FIX}; in Kubernetes, run `mesh check` in the controller's pod"
            yield Finding("cluster", "scope", "unknown", text, fix)
        missing = [path for path in _ESSENTIAL if path in self._unchecked]
        if 2 * len(missing) >= len(_ESSENTIAL):
            reasons = "; ".join(dict.fromkeys(self._unchecked[path] for path in missing))
            text = f"could not check {', '.join(_ESSENTIAL[path] for path in missing)}: {reasons}"
            fix = _TOKEN_FIX if self._is_denied else "look for the cause in the agent's log: mesh monitor"
            yield Finding("agent", "coverage", "failure", text, fix)

    def sample(self, wanted: Mapping[str, str]) -> list[Call]:
        """Return the calls that complete in the next few seconds and match the tap filter `wanted`.

        The result is empty if there are none, or if the token may not tap.
        """
        calls: list[Call] = []
        deadline = time.monotonic() + SAMPLE_S
        with suppress(CallFailed, ValueError):
            for line in self._api.stream("/v1/mesh/tap", {**wanted, "max": SAMPLE_CALLS_MAX}, timeout_s=SAMPLE_S):
                if (call := msgspec.json.decode(line, type=Call)).direction:  # other lines are notices
                    calls.append(call)
                if time.monotonic() > deadline:
                    break
        return calls


def explain_rejection(error: ErrorResponse) -> Finding | None:
    """Explain an error response of /v1/agent/self that every other query would get too. Return None for any other."""
    if error.code in _UNKNOWN_TOKEN:
        text = "the ACL token is unknown: it is mistyped, has expired or was deleted, so nothing could be checked"
        return Finding("access", "token", "failure", text, _TOKEN_FIX)
    if error.code == Code.TOO_MANY_CONNECTIONS:
        text = "the agent rejects connections from this address, which has reached limits.http_max_conns_per_client"
        fix = "close that client's idle connections, or raise the limit (-1 is unlimited) and send the agent SIGHUP"
        return Finding("agent", "api", "failure", text, fix)
    if error.status == httpx.codes.TOO_MANY_REQUESTS:
        fix = "wait and try again, or raise the limit in the agent's configuration"
        return Finding("agent", "api", "failure", f"the agent limits requests: {reason_of(error)}", fix)
    if error.code in (*OUTAGES, Code.SERVER_TOO_OLD):
        text = f"no server could verify the ACL token, so nothing could be checked: {reason_of(error)}"
        return Finding("cluster", "servers", "failure", text, f"check {offline_advice()}")
    return None


def reason_of(error: ErrorResponse) -> str:
    """Describe an error response in one short line. A body that is not an error message is never included."""
    if permission := missing_permission(error.body):
        return f"the ACL token lacks {permission}"
    if error.status == httpx.codes.NOT_FOUND:
        return "the agent does not support this check; upgrade it"
    return error.body if _is_message(error.body) else f"the agent returned status {error.status}"


def _is_message(body: str) -> bool:
    return 0 < len(body) <= REASON_CHARS_MAX and "\n" not in body and not body.startswith(("{", "[", "<"))
