"""The blocking queries behind `mesh watch` and the configured `watches`."""

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple
from urllib.parse import quote

from mesh.errors import InvalidRequest

KINDS = (
    "key", "keyprefix", "services", "nodes", "service", "checks", "event", "connect_roots", "connect_leaf",
    "agent_service",
)  # fmt: skip
_WAIT = "50s"  # per blocking query; below the HTTP client's timeout
_RETRY_S = 5.0  # multiplied by the square of the number of consecutive failures
_RETRY_S_MAX = 180.0

Params = Mapping[str, str | int | Sequence[str]]


def _latest(response: object, before: object) -> object:
    del before
    return response


def _entries(answer: object, before: object) -> object:
    """Return the KV entries with `Session` always present, as Consul passes them to handlers."""
    del before
    return [{**entry, "Session": entry.get("Session", "")} for entry in answer] if isinstance(answer, list) else None


def _only_entry(response: object, before: object) -> object:
    entries = _entries(response, before)
    return entries[0] if isinstance(entries, list) else None


def _new_events(events: object, before: object) -> object:
    """Return the events that follow the last event of the previous response."""
    assert isinstance(events, list)
    last = before[-1] if isinstance(before, list) and before else None
    return events[events.index(last) + 1 :] if last in events else events


class View(NamedTuple):
    """The HTTP API query of one watch: its path and query parameters.

    `news` is a function that computes the handler's input from the current and the previous response.
    """

    path: str
    params: Params = {}  # noqa: RUF012 - never changed
    news: Callable[[object, object], object] = _latest

    @property
    def may_be_missing(self) -> bool:
        """True if this is a KV query. A 404 response then means that the key is absent, and the handler gets null."""
        return self.path.startswith("/v1/kv/")


class MissingParameter(InvalidRequest):
    """The error for a watch that lacks a parameter that its type requires. `name` is the missing parameter."""

    def __init__(self, kind: str, name: str) -> None:
        super().__init__(f"a watch of type {kind} needs {name}")
        self.name = name


def view_of(kind: str, given: Mapping[str, str], *, tags: Sequence[str] = (), passing_only: bool = False) -> View:
    """Return the HTTP API query for a watch of the type `kind`, such as "key", "service" or "checks".

    `given` maps Consul's watch parameters (key, prefix, service, service_id, state, name, filter) to their values. An
    empty value counts as absent. Raises InvalidRequest if a required parameter is missing or two conflict.
    """
    view = _unfiltered_view(kind, given, tags, passing_only=passing_only)
    expression = given.get("filter")
    return view._replace(params={**view.params, "filter": expression}) if expression else view


def _unfiltered_view(kind: str, given: Mapping[str, str], tags: Sequence[str], *, passing_only: bool) -> View:
    def segment(name: str, safe: str = "") -> str:
        if not given.get(name):
            raise MissingParameter(kind, name)
        return quote(given[name], safe=safe)

    service, state, name = (given.get(each, "") for each in ("service", "state", "name"))
    match kind:
        case "key":
            return View(f"/v1/kv/{segment('key', '/')}", news=_only_entry)
        case "keyprefix":
            return View(f"/v1/kv/{segment('prefix', '/')}", {"recurse": ""}, news=_entries)
        case "service":
            params: dict[str, str | int | Sequence[str]] = {"tag": tuple(tags)} if tags else {}
            return View(f"/v1/health/service/{segment('service')}", params | ({"passing": "1"} if passing_only else {}))
        case "checks":
            if service and state:
                raise InvalidRequest("a watch of type checks accepts either service or state, but not both")
            return View(
                f"/v1/health/checks/{segment('service')}"
                if service
                else f"/v1/health/state/{quote(state or 'any', safe='')}"
            )
        case "event":
            return View("/v1/event/list", {"name": name} if name else {}, _new_events)
        case "connect_leaf":
            return View(f"/v1/agent/connect/ca/leaf/{segment('service')}")
        case "agent_service":
            return View(f"/v1/agent/service/{segment('service_id')}")
    paths = {
        "services": "/v1/catalog/services",
        "nodes": "/v1/catalog/nodes",
        "connect_roots": "/v1/agent/connect/ca/roots",
    }
    return View(paths[kind])


@dataclass(frozen=True)
class Update:
    """The input for a watch's handler: the changed query result and its `X-Consul-Index`."""

    value: object
    index: int  # 0 for hash-based queries (agent_service)

    def encode(self) -> bytes:
        """Return the query result as one line of JSON, for the handler's stdin or HTTP request body."""
        return json.dumps(self.value).encode() + b"\n"


class Progress:
    """The state of one watch between its blocking queries: the last index, last result and number of failures.

    The caller requests `view.path` with the query parameters in `params`. It then calls `hear` with the response, or
    `fail` if the request failed.
    """

    def __init__(self, view: View) -> None:
        self.view = view
        self._seen: dict[str, str | int] = {"index": 0}
        self._last: tuple[object] | None = None
        self._index = 0
        self._failures = 0

    @property
    def params(self) -> Params:
        """The parameters for the next request, which blocks until the result changes."""
        return {**self.view.params, **self._seen, "wait": _WAIT}

    def hear(self, answer: object, headers: Mapping[str, str]) -> Update | None:
        """Record a query response. Return the input for the watch's handler, or None if the response is unchanged."""
        self._failures = 0
        if "X-Consul-ContentHash" in headers:
            index = 0
            self._seen = {"hash": headers["X-Consul-ContentHash"]}
        else:
            index = int(headers["X-Consul-Index"])
            # The index goes backwards after a restore or rebuild. Reset it, so that the next query does not block.
            self._seen = {"index": index if index >= self._index else 0}
        before, self._last, self._index = self._last, (answer,), index
        if before == self._last:
            return None
        return Update(self.view.news(answer, before[0] if before else None), index)

    def fail(self) -> float:
        """Record a failed request and return the retry delay in seconds, which grows with each failure."""
        self._failures += 1
        return min(_RETRY_S * self._failures**2, _RETRY_S_MAX)
