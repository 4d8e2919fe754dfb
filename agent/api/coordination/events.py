"""/v1/event: firing user events and listing recent ones."""

from collections.abc import Sequence
from typing import Annotated, TypedDict

import trio

from agent.api.common import response_types
from agent.api.common.endpoints import Endpoints, route
from agent.api.common.family import filtered_header
from agent.cluster.gossip.user_events import UserEvent, UserEvents
from agent.cluster.state.backends.server_calls import Datacenter
from agent.common.http.messages import FILTERED_HEADER, ApiRequest, ApiResponse, index_header, json_response
from agent.common.http.permission import by_agent, by_handler
from agent.common.rpc.calls import EventCall
from mesh.errors import LimitExceeded, Refused

# Consul's limit. A larger payload may not fit in a gossip packet with the name and filters.
PAYLOAD_BYTES_MAX = 300


class Event(TypedDict):
    """A user event."""

    ID: str
    Name: str
    Payload: Annotated[response_types.Base64 | None, "The payload"]
    NodeFilter: Annotated[str, "A regular expression that selects nodes"]
    ServiceFilter: Annotated[str, "A regular expression that selects services"]
    TagFilter: Annotated[str, "A regular expression that selects service tags"]
    Version: Annotated[int, "The version of the event format"]
    LTime: Annotated[int, "The Lamport time"]


class EventsApi(Endpoints):
    """The user event endpoints. Events travel by gossip, so they need no leader."""

    def __init__(self, events: UserEvents, backend: Datacenter, datacenter: str) -> None:
        """Create the endpoints. `backend` forwards events for other datacenters."""
        self._events = events
        self._backend = backend
        self._datacenter = datacenter

    @route(
        "PUT /v1/event/fire/:name",
        "Fire a user event; the body is its payload",
        by_agent("event", "write", ":name"),
        body_bytes_max=PAYLOAD_BYTES_MAX,
        query=("node", "service", "tag"),
        parameters={"node": "A regular expression that selects nodes by name", "name": "The event name"},
        body=(),
        answer=Event,
    )
    async def _fire(self, request: ApiRequest) -> ApiResponse:
        name, params = request.capture("name", "Missing name"), request.params
        filters = {key: params.get(key) for key in ("node", "service", "tag")}
        event = self._events.make(name, request.body, **filters)
        datacenter = params.datacenter()
        try:
            if datacenter in ("", self._datacenter) and not self._events.is_linked:
                self._events.tell(event)
            else:
                await (
                    self._backend.on_behalf(request.token)
                    .in_datacenter(datacenter or self._datacenter)
                    .ask(EventCall(event.name, event.encode()))
                )
        except LimitExceeded as error:
            text = "error broadcasting event: user event exceeds configured limit of 512 bytes before encoding"
            raise Refused(f"{text}: {error}. Shorten the payload, the name or the filters") from error
        return json_response(_event_json(event))

    @route(
        "GET /v1/event/list",
        "List the recent events that this agent received, oldest first",
        by_handler("event", "read", "less"),
        query=("name", "index", "wait"),
        headers=(FILTERED_HEADER,),
        answer=list[Event],
    )
    async def _list(self, request: ApiRequest) -> ApiResponse:
        """List recent events. With `index`, block until the newest event changes.

        The index is derived from the newest event's ID, so it can decrease.
        """
        options, name = request.read_options(), request.params.get("name")

        def visible(name: str) -> list[UserEvent]:
            return [one for one in self._events.recent(name) if request.authorizer.allows("event", "read", one.name)]

        events = visible(name)
        with trio.move_on_after(options.wait_s):
            while options.min_index and _index(events) == options.min_index:
                await self._events.wait()
                events = visible(name)
        if name:  # the header must not reveal whether a hidden event has that name
            is_filtered = not request.authorizer.allows("event", "read", name)
        else:
            is_filtered = len(events) < len(self._events.recent())
        headers = index_header(_index(events)) + filtered_header(request, is_filtered=is_filtered)
        return json_response([_event_json(event) for event in events], headers=headers)


def _index(events: Sequence[UserEvent]) -> int:
    return events[-1].index if events else 1


def _event_json(event: UserEvent) -> Event:
    return {
        "ID": event.event_id,
        "Name": event.name,
        "Payload": event.payload or None,
        "NodeFilter": event.node_filter,
        "ServiceFilter": event.service_filter,
        "TagFilter": event.tag_filter,
        "Version": event.version,
        "LTime": event.time,
    }
