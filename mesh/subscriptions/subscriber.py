"""The agent's side of subscriptions: its copy of each topic, and the requests that keep the copies up to date."""

from collections.abc import Collection
from typing import cast

from mesh.errors import ProtocolError
from mesh.model.query import ReadQuery, result_codec
from mesh.model.slices import Sliced
from mesh.subscriptions.deltas import apply_delta
from mesh.subscriptions.messages import EVENTS, Batch, Rejection, Request, Subscribe, Topic, Update, digest_of


class View:
    """An agent's copy of one topic.

    The view has a result if `digest` is set. `rejection` is the reason if the server ended the subscription.
    """

    __slots__ = (
        "codec",
        "digest",
        "encoded",
        "index",
        "is_filtered",
        "is_subscribed",
        "rejection",
        "topic_id",
        "value",
    )

    def __init__(self, topic: Topic, encoded: bytes) -> None:
        """Create the view, without a result. `encoded` is the encoding of `topic`."""
        self.encoded = encoded
        self.topic_id = digest_of(encoded)
        self.codec = result_codec(cast(ReadQuery[object], topic.query))
        self.value: object = None
        self.digest = b""
        self.index = 0
        self.is_filtered = False
        self.rejection = ""
        self.is_subscribed = False
        """True once the server of the present stream has acknowledged the subscription."""


class Subscriber:
    """The views of one agent. They keep their results while the agent has no stream, and resume on the next one."""

    def __init__(self) -> None:
        self._views: dict[bytes, View] = {}
        self._added: dict[bytes, View] = {}  # not yet requested on this stream
        self._removed: dict[bytes, None] = {}
        self._requested: Collection[View] = ()  # in the request that is in flight
        self._sent = 0
        self._wanted = 0
        self._in_flight = False
        self.acknowledged = 0
        """The number of the last request that a server has completed."""

    def add(self, view: View) -> None:
        """Subscribe to the view's topic, which must not have a view yet."""
        self._views[view.topic_id] = self._added[view.topic_id] = view

    def remove(self, view: View) -> None:
        """Unsubscribe from the view's topic."""
        del self._views[view.topic_id]
        if self._added.pop(view.topic_id, None) is None and not view.rejection:
            self._removed[view.topic_id] = None

    def barrier(self) -> int:
        """Make the next request due, and return its number.

        Once `acknowledged` reaches that number, the subscribed views have every write that is committed by now.
        """
        self._wanted = self._sent + 1
        return self._wanted

    def disconnected(self) -> None:
        """Prepare to subscribe to all topics again on another stream."""
        self._added = {topic_id: view for topic_id, view in self._views.items() if not view.rejection}
        self._removed.clear()
        self._requested = ()
        self._wanted = self._sent + 1
        self._in_flight = False
        for view in self._added.values():
            view.is_subscribed = False

    def take_request(self) -> Request | None:
        """Return the request to send now, or None if none is due or one is in flight."""
        if self._in_flight or not (self._added or self._removed or self._wanted > self._sent):
            return None
        self._sent += 1
        self._in_flight = True
        subscribe = tuple(Subscribe(view.encoded, view.index, view.digest) for view in self._added.values())
        request = Request(self._sent, subscribe, tuple(self._removed))
        self._requested, self._added, self._removed = tuple(self._added.values()), {}, {}
        return request

    def receive(self, batch: Batch) -> Sliced[Collection[View]]:
        """Apply a batch, and return the views that it changed. All views change in the last step.

        Raises ProtocolError for an invalid batch, which then changes nothing.
        """
        completes = self._in_flight and batch.acknowledged == self._sent
        joining = {view.topic_id: view for view in self._requested} if completes else {}
        results: dict[View, tuple[object, bytes, Update | Rejection]] = {}
        for data in batch.events:
            event = EVENTS.decode(memoryview(data))
            view = joining.get(event.topic_id) or self._views.get(event.topic_id)
            if view is None or not (view.is_subscribed or event.topic_id in joining):
                continue  # an event for a view that was removed
            value, digest, _ = results.get(view) or (view.value, view.digest, None)
            if isinstance(event, Rejection):
                value, digest = None, b""
            elif event.delta is not None:
                value, digest = apply_delta(event.delta, value, digest, view.codec), event.delta.digest
            results[view] = value, digest, event
            yield
        for view in joining.values():
            if view not in results or not (results[view][1] or isinstance(results[view][2], Rejection)):
                raise ProtocolError("the server acknowledged a subscription without sending its result")
        changed = []
        for view, (value, digest, event) in results.items():
            if isinstance(event, Rejection) or (digest, event.index) != (view.digest, view.index):
                changed.append(view)
            view.value, view.digest, view.is_subscribed = value, digest, isinstance(event, Update)
            if isinstance(event, Update):
                view.index, view.is_filtered = event.index, event.is_filtered
            else:
                view.rejection = event.reason or "rejected"
        if completes:
            self.acknowledged, self._in_flight, self._requested = self._sent, False, ()
        return changed
