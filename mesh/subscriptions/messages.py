"""The messages of a subscription stream, in msgpack.

The agent sends a numbered `Request`, and no other until the server has acknowledged it. The server acknowledges a
request only after it has applied every write that the leader had committed when the request arrived. An agent's view
therefore never goes back, whichever server it moves to, and an empty request serves as a read barrier.

The server sends `Batch` messages. All updates of a batch are from one state, and the agent applies them together.
"""

import hashlib
from typing import Final

import msgspec

from mesh.model.query import Query
from mesh.wire import Codec

HEARTBEAT_S: Final = 5.0  # the longest time between two batches
TOPIC_BYTES_MAX: Final = 4096
ID_BYTES: Final = 12
INSERT: Final = -1


class Topic(msgspec.Struct, frozen=True, array_like=True):
    """A query together with the permissions that filter its result. Equal topics share one result on a server.

    `token` is an ACL token's secret, or None for the permissions that all agents have. If `for_sidecars` is true, the
    result has only the fields that sidecars use, and a change of its index alone is not sent.
    """

    query: Query
    token: str | None = None
    for_sidecars: bool = False

    def __repr__(self) -> str:  # omits the secret
        return f"Topic({self.query!r})"


class Subscribe(msgspec.Struct, frozen=True, array_like=True):
    """A subscription to an encoded `Topic`. `index` and `digest` identify the result that the agent has, if any."""

    topic: bytes
    index: int = 0
    digest: bytes = b""


class ProxyFault(msgspec.Struct, frozen=True, kw_only=True):
    """A proxy that does not serve its current configuration. `reason` reveals nothing of that configuration."""

    proxy_id: str
    service: str
    reason: str


class Report(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An agent's report that its proxies have processed all updates before `mark`. With 0, the agent has given up.

    `has_other_sources` is true if the proxies also depend on queries that are not subscribed to.
    """

    mark: int = 0
    faults: tuple[ProxyFault, ...] = ()
    has_other_sources: bool = False


class Request(msgspec.Struct, frozen=True, array_like=True):
    """A change to the subscriptions of a stream. `unsubscribe` holds topic IDs, and is applied first.

    `node` names an agent whose certificate does not.
    """

    number: int
    subscribe: tuple[Subscribe, ...] = ()
    unsubscribe: tuple[bytes, ...] = ()
    node: str = ""
    report: Report | None = None


class Delta(msgspec.Struct, frozen=True, array_like=True):
    """The change from the result with the digest `base` to the one with the digest `digest`.

    `rows` is a compressed result that holds the new rows. Each pair in `runs` appends rows to the new result: `(start,
    count)` takes them from the old result, and `(INSERT, count)` takes the next ones from `rows`. A delta without a
    `base` is a snapshot, in which `rows` is the whole result.
    """

    base: bytes
    digest: bytes
    runs: tuple[tuple[int, int], ...] = ()
    rows: bytes = b""


class Update(msgspec.Struct, frozen=True, array_like=True, tag="update"):
    """A topic's new index, and the delta to its result unless that is unchanged.

    `is_filtered` is true if ACLs removed something from the result.
    """

    topic_id: bytes
    index: int
    is_filtered: bool
    delta: Delta | None = None


class Rejection(msgspec.Struct, frozen=True, array_like=True, tag="rejection"):
    """The end of a subscription. The agent discards its result, and sends the query as an ordinary read."""

    topic_id: bytes
    reason: str


class Batch(msgspec.Struct, frozen=True, array_like=True):
    """Encoded `Update` and `Rejection` events, with the state of the stream. Without events, it is a heartbeat.

    `acknowledged` is the number of the last request that is complete. `age_s` is the time since the server was last
    known to have all committed writes, and `is_current` is false once that exceeds the bound on staleness. A
    `mark` asks the agent for a `Report`.
    """

    acknowledged: int
    is_current: bool
    age_s: float
    events: tuple[msgspec.Raw, ...] = ()
    mark: int = 0


TOPICS: Final[Codec[Topic]] = Codec(Topic)
REQUESTS: Final[Codec[Request]] = Codec(Request)
EVENTS: Final[Codec[Update | Rejection]] = Codec(Update | Rejection)
BATCHES: Final[Codec[Batch]] = Codec(Batch)


def digest_of(data: bytes) -> bytes:
    """Return a short hash of `data`. The ID of a topic is the hash of its encoding."""
    return hashlib.blake2b(data, digest_size=ID_BYTES).digest()
