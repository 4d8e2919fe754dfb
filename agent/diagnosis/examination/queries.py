"""The API queries of `mesh check`, and the findings about queries that fail."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from http import HTTPStatus
from typing import Any, Final

import msgspec

from agent.common.http.api_basics import ApiError, segment
from agent.common.parsing.error_texts import missing_permission
from agent.diagnosis.checks.pod_network import CatalogInstance
from agent.diagnosis.checks.traffic import Call
from agent.diagnosis.traffic_metrics import FailingHop, RouteRow, Routes
from mesh.diagnosis import kinds
from mesh.diagnosis.finding import Finding
from mesh.errors import Code
from mesh.names import fold

REASON_CHARS_MAX: Final = 200
SELF, _MEMBERS, _HEALTH = "/v1/agent/self", "/v1/agent/members", "/v1/operator/autopilot/health"
_ANALYSIS = "/v1/resources/analysis"
# If half of these cannot be read, a result without failures would mean nothing.
_ESSENTIAL: Final = {SELF: "the agent", _MEMBERS: "members", _HEALTH: "servers", "/v1/mesh/overview": "services"}
TOKEN_FIX: Final = (
    "pass a token with agent:read, node:read, operator:read and service:read in -token or MESH_HTTP_TOKEN"
)
UNKNOWN_TOKEN: Final = (Code.UNKNOWN_TOKEN, Code.ACL_NOT_BOOTSTRAPPED)


class _Named(msgspec.Struct, rename="pascal", frozen=True, kw_only=True):
    name: str


class _Link(msgspec.Struct, rename="pascal", frozen=True, kw_only=True):
    service: _Named


class _Target(msgspec.Struct, rename="pascal", frozen=True, kw_only=True):
    service: str


class _Chain(msgspec.Struct, rename="pascal", frozen=True, kw_only=True):
    targets: dict[str, _Target]


class _ChainResponse(msgspec.Struct, rename="pascal", frozen=True, kw_only=True):
    chain: _Chain


class Response(msgspec.Struct, frozen=True, kw_only=True):
    status: int
    body: bytes
    is_filtered: bool


class AgentQueries(ABC):
    """A client that queries one agent, caches the responses, and reports failed queries as findings."""

    def __init__(self, *, is_here: bool) -> None:
        self.is_here = is_here
        self.has_missed_leader = False  # a query has failed for lack of one
        self._results: dict[str, object] = {}
        self._unchecked: dict[str, str] = {}  # the reason, by path
        self._is_denied = False
        self._is_token_local = False  # the agent accepts the token, and the servers do not
        self._filtered: set[str] = set()

    @abstractmethod
    def fetch(self, method: str, path: str, params: Mapping[str, str], accept: Sequence[int] = ()) -> Response:
        """Make a request. Raise ApiError if its status is neither 2xx nor in `accept`."""

    def _get[T](self, path: str, shape: type[T], **params: str) -> T:
        return msgspec.json.decode(self.fetch("GET", path, params).body, type=shape)

    def leader(self) -> str | None:
        """Return the leader's address, "" if there is no leader, or None if no server responds."""
        return self.optional("/v1/status/leader", str)

    def cached[T](self, path: str, shape: type[T]) -> T | None:
        """Return the cached response for the API path `path`, or None if there is none of the type `shape`."""
        result = self._results.get(path)
        return result if isinstance(result, shape) else None

    def optional[T](self, path: str, shape: type[T], **params: str) -> T | None:
        """Query `path`, and return None if that fails."""
        try:
            return self._get(path, shape, **params)
        except ApiError, ValueError:
            return None

    def instances(self, service: str) -> tuple[CatalogInstance, ...]:
        """Return the instances of a service."""
        return self.optional(f"/v1/catalog/service/{segment(service)}", tuple[CatalogInstance, ...]) or ()

    def routes(self, service: str) -> tuple[RouteRow, ...]:
        """Return the routes of a service, the worst first."""
        return (self.optional(f"/v1/mesh/routes/{segment(service)}", Routes) or Routes()).routes

    def routes_to(self, upstream: str, service: str) -> bool:
        """Return whether an upstream's discovery chain has a service as a target, or cannot be read."""
        found = self.optional(f"/v1/discovery-chain/{segment(upstream)}", _ChainResponse)
        return found is None or any(fold(target.service) == fold(service) for target in found.chain.targets.values())

    def terminating_gateways(self, service: str) -> list[str]:
        """Return the names of the terminating gateways that link a service."""
        entries = self.optional("/v1/config/terminating-gateway", tuple[_Named, ...]) or ()
        paths = {one.name: f"/v1/catalog/gateway-services/{segment(one.name)}" for one in entries}
        links = ((name, one) for name, path in paths.items() for one in self.optional(path, tuple[_Link, ...]) or ())
        return [name for name, one in links if fold(one.service.name) == fold(service)]

    def is_partial(self, path: str) -> bool:
        """Return whether ACLs filtered the cached response for the API path `path`."""
        return path in self._filtered

    def evaluate[T](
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
            response = self.fetch(method, path, params or {}, accept=(429,) if path == _HEALTH else ())
            result = self._results[path] = msgspec.json.decode(response.body, type=shape)
        except ApiError as error:
            self.has_missed_leader |= error.code == Code.NO_LEADER
            if error.code in UNKNOWN_TOKEN and SELF in self._results:
                self._is_token_local = True  # `coverage` reports all such queries together
                return
            yield self._not_checked(group, path, reason_of(error), is_denied=error.status == HTTPStatus.FORBIDDEN)
            return
        except ValueError:  # includes msgspec's errors
            yield self._not_checked(group, path, f"the agent's response (status {response.status}) is invalid")
            return
        if path == _MEMBERS and not result:  # an agent always knows itself
            yield self._not_checked(group, path, "the ACL token lacks node:read", is_denied=True)
            return
        if response.is_filtered:
            self._filtered.add(path)
        if (path in _ESSENTIAL or path == _ANALYSIS) and self.is_partial(path):
            yield Finding.of(
                kinds.QUERY_FILTERED,
                "checked only in part: ACLs filtered the results",
                TOKEN_FIX,
                name=name,
                group=group,
            )
        found = look(result)
        yield from (found,) if isinstance(found, Finding) else found

    def read_if_available[T](self, group: str, path: str, shape: type[T]) -> Generator[Finding, None, T | None]:
        """Query a path that only adds details, and return the response, or None if that fails.

        Only a denial is reported as not checked.
        """
        try:
            return self._get(path, shape)
        except ApiError as error:
            if error.code == Code.PERMISSION_DENIED:
                yield self._not_checked(group, path, reason_of(error), is_denied=True)
        except ValueError:
            pass
        return None

    def _not_checked(self, group: str, path: str, reason: str, *, is_denied: bool = False) -> Finding:
        self._unchecked[path] = reason
        self._is_denied |= is_denied
        return Finding.of(
            kinds.QUERY_FAILED, f"not checked: {reason}", name=path.rpartition("/")[2], qualifier=path, group=group
        )

    def coverage(self) -> Iterator[Finding]:
        """Yield a failure if so many essential queries failed that the other findings prove little.

        The agent's recovery token is meant for checking only the agent, so its limits are no failure.
        """
        if self._is_token_local:
            text = "only this agent was checked: the servers do not know the token, as is normal for a recovery token"
            fix = f"to check the whole mesh, {TOKEN_FIX}; in Kubernetes, run `mesh check` in the controller's pod"
            yield Finding.of(kinds.ONLY_AGENT_CHECKED, text, fix)
        missing = [path for path in _ESSENTIAL if path in self._unchecked]
        if 2 * len(missing) >= len(_ESSENTIAL):
            reasons = "; ".join(dict.fromkeys(self._unchecked[path] for path in missing))
            text = f"could not check {', '.join(_ESSENTIAL[path] for path in missing)}: {reasons}"
            fix = TOKEN_FIX if self._is_denied else "look for the cause in the agent's log: mesh monitor"
            yield Finding.of(kinds.TOO_LITTLE_CHECKED, text, fix)

    # Only the command implements the rest. It needs root, or only refines a problem that was found without it.

    @property
    def is_host_token(self) -> bool:
        return False

    def sample(self, _wanted: Mapping[str, str], /) -> list[Call]:
        return []

    def failing_hop(self, _caller: str, _service: str, /) -> FailingHop | None:
        return None

    def check_redirections(self, _services: dict[str, Any], /) -> Iterable[Finding]:
        return ()


def reason_of(error: ApiError) -> str:
    """Describe an error response in one short line. A body that is not an error message is never included."""
    if permission := missing_permission(error.body):
        return f"the ACL token lacks {permission}"
    if error.status == HTTPStatus.NOT_FOUND:
        return "the agent does not support this check"
    return error.body if _is_message(error.body) else f"the agent returned status {error.status}"


def _is_message(body: str) -> bool:
    return 0 < len(body) <= REASON_CHARS_MAX and "\n" not in body and not body.startswith(("{", "[", "<"))
