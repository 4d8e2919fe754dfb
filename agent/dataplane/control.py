"""The control protocol between an agent and its worker, over the worker's Unix socket (mode 0600).

A frame is a 4-byte big-endian length and one msgpack message. The agent sends requests, and the worker sends exactly
one reply to each, in order. The worker closes an older connection when a new one arrives. A worker keeps serving its
last configuration when its agent disconnects.

| request | reply |
|---|---|
| `Configure(config)` | `Ack(version)`, or `Nack(version, error)`: the previous configuration stays in effect |
| `Reconfigure(change)` | as `Configure`, for the sidecars that have changed |
| `Ping()` | `Pong(...)` |
| `Ping(reconnects=True)` | `Ack(version)` |
| `Stats(continues)` | `StatsReply(page, ...)`: the next page of its metrics |
| `Drain(deadline_s, ...)` | `Ack(version)`, then it stops accepting, finishes open requests, and exits |
| `Retain(agent_code, ...)` | `Ack(version)`, then it drains without a deadline (`mesh.proxy.workers.retention`) |
| `Adopt(keys)` and sockets | `Ack(version)`: the next configuration uses them for its matching listeners |
| `Handover(offset)` | `HandoverReply(keys, remaining)` and its listening sockets, starting at the offset |
| `Observed(since_s)` | `ObservedReply(listeners)`: the callers of its services |
| `ListPairs()` | `PairsReply(ages_s)`: the time since each caller last called each destination |
| `ReportHold(proxy_id)` | `HoldReply(report)`: the ports of a restarting application, and the services that it awaits |
| `Count()` | `CountReply(shown)`: traffic metrics by caller and callee since the worker started |
| `Describe(service)` | `DescribeReply(description)`: its current state |
| `Tap(key, filter)` | `TapReply(records, dropped)`: requests since the last poll; the first poll starts the tap |
| `EndTap(key)` | `Ack(version)` |
| `Usage()` | `UsageReply(idle_s)`: the services that its transparent sidecars use |
| `FindOutdated(request)` | `OutdatedReply(connections)`: those that use an old protocol or route |
| `ProbeHosts(addresses)` | `Ack(version)`, then it closes the connections to these hosts that get no response |
| `AbandonPeers(peers)` | `Ack(version)`: it has closed the connections to these peers that are still silent |
| `Answer(number, data)` | `Ack(version)` |
| `ListConnections(...)` | `ConnectionsReply(page)`: open connections, with the inputs of authorization |
| `CloseConnections(closures)` | `Ack(version)`: it has ended those of the last page, or will after their delay |

If the worker fails to execute a `Query`, or its reply exceeds the frame limit, it sends a `Nack` with `has_failed`. The
connection stays open.

Some messages are not replies. After the first `Usage` on a connection, the worker sends `Demand()` whenever it needs a
service that is not loaded. After a `Ping` with `answers`, it sends the requests of its filters as `Ask(number, data)`.
It sends a `Load` for each `Ping` with `reports_load`, and from then on also every second while it is not quiet.
After a `Ping` with `reports_silent_peers`, it sends `SilentPeers` every second while connections wait for any.
After a `ListConnections`, it sends one `CallsAdmitted()` if a call has begun that the list may lack.

`ListConnections`, `CloseConnections`, their replies and `CallsAdmitted` are permanent
(`mesh.proxy.workers.open_connections`). An agent of any later release uses them to enforce its rules on a replaced
worker.

`Pong.protocol` is the worker's level (`mesh.agent_levels`). An agent configures only the workers of its own build, so
the configuration's format may change freely. The other messages also pass between two releases, and only gain fields
with defaults.
"""

import struct

import msgspec
import trio

from mesh.agent_levels import AGENT_LEVEL
from mesh.authz.edges import ObservedListener
from mesh.errors import ProtocolError, Unreachable
from mesh.model.intentions.pairs import Pair
from mesh.proxy.health.lost_peers import SilentPeer
from mesh.proxy.retries.hold_report import HoldReport
from mesh.proxy.sidecar_config import ConfigChange, ListenerKey, WorkerConfig
from mesh.proxy.telemetry.istio_metrics import Increase
from mesh.proxy.telemetry.tap import TapFilter, TapRecord
from mesh.proxy.workers.description import Description
from mesh.proxy.workers.open_connections import Closure, ConnectionPage
from mesh.proxy.workers.outdated import OutdatedConnections, OutdatedRequest
from mesh.proxy.workers.retention import Build, RetentionStatus
from mesh.proxy.workers.scaling import Load
from mesh.traffic_metrics.memory import Shown
from mesh.wire import WIRE_BYTES_MAX, Codec

PROTOCOL = AGENT_LEVEL
CONNECTIONS_PROTOCOL = 13  # the first version that knows `ListConnections`, and the lowest that an agent adopts
METRICS_PROTOCOL = 14  # the first version that sends its metrics in pages, and the lowest that is asked for any

_LENGTH = struct.Struct(">I")


class Configure(msgspec.Struct, frozen=True, tag=True):
    """A request to replace the whole configuration."""

    config: WorkerConfig


class Reconfigure(msgspec.Struct, frozen=True, tag=True):
    """A request to change some sidecars of the current configuration."""

    change: ConfigChange


class Ping(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """A request for the worker's status.

    `clock_ahead_s` is how far the clock that dates certificates is ahead of this host's clock, or None for no update.
    `ticket_secret` is the group's secret for TLS session tickets, or empty for no update.
    """

    clock_ahead_s: float | None = None
    ticket_secret: bytes = b""
    answers: bool = False  # the agent accepts `Ask` on this connection
    reports_load: bool = False  # the agent accepts `Load` on this connection
    reports_silent_peers: bool = False  # the agent accepts `SilentPeers` on this connection
    reconnects: bool = False  # the worker asks its HTTP clients to reconnect, which moves them to other workers
    keeps_replaced: bool = False  # a retained worker of level 13 drains unless a connection's first request has it
    host_secret: bytes = b""  # see `agent.dataplane.tls.host_certificates`

    def __repr__(self) -> str:
        """Omit the secrets."""
        return f"Ping(clock_ahead_s={self.clock_ahead_s})"


class Stats(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """A request for the first page of the worker's metrics, or with `continues` for the next one."""

    continues: bool = False


class Drain(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """A request to stop accepting, and to exit after the last exchange or after `deadline_s`.

    Idle connections stay open for `idle_s`, and a request on one gets `connection: close`. Closing them immediately
    could break a request that is just being sent. Outbound listeners keep accepting for at least `outbound_s`, and
    while inbound requests are in flight, because an application that shuts down still calls other services.
    """

    deadline_s: float = 10.0
    idle_s: float = 0.0
    outbound_s: float = 0.0
    reason: str = ""  # which a retained worker reports from then on
    awaits_reading: bool = False  # it exits only after a last `Stats` and `Count`, or after a few seconds without them


class Retain(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """A request to stop accepting, and to keep the open connections. Each later agent repeats it.

    `idle_s` is as in `Drain`.
    """

    agent_code: str
    idle_s: float


class Adopt(msgspec.Struct, frozen=True, tag=True):
    """A request to use the attached sockets, which listen on these addresses, instead of binding new ones."""

    keys: tuple[ListenerKey, ...]


class Handover(msgspec.Struct, frozen=True, tag=True):
    """A request for copies of the listening sockets, sorted by address and skipping the first `offset`."""

    offset: int = 0


class Observed(msgspec.Struct, frozen=True, tag=True):
    """A request for the callers of each service in the last `since_s` seconds."""

    since_s: float
    services: tuple[str, ...] = ()  # case-folded; if there are any, the others may be omitted


class ListPairs(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """A request for the pairs of caller and destination since the worker started."""


class ReportHold(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """A request for the state of a sidecar whose application restarts."""

    proxy_id: str


class Count(msgspec.Struct, frozen=True, kw_only=True, tag=True, omit_defaults=True):
    """A request for the traffic metrics by caller and callee since the worker started."""

    only_recent: bool = False  # the reply may lack the counters that are as in the last one


class Describe(msgspec.Struct, frozen=True, tag=True):
    """A request for the state of the sidecars with this service name or proxy ID, or of all if it is empty.

    `towards` restricts the reply to calls to that service.
    """

    service: str = ""
    towards: str = ""


class Tap(msgspec.Struct, frozen=True, tag=True):
    """A poll for the matching requests that ended since the last poll with this key. An unpolled tap expires."""

    key: str
    wanted: TapFilter


class EndTap(msgspec.Struct, frozen=True, tag=True):
    """A request to stop a tap."""

    key: str


class Usage(msgspec.Struct, frozen=True, tag=True):
    """A request for the services that transparent sidecars use. It also subscribes the connection to `Demand`."""


class ProbeHosts(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """A request to probe all connections to and from these IP addresses, whose agents gossip has declared failed.

    The endpoints on the `nodes` of those agents are probed too. A pod in node mode does not have its agent's address.
    """

    addresses: tuple[str, ...]
    nodes: tuple[str, ...] = ()


class AbandonPeers(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """The agent's decision that these of a worker's `SilentPeers` are lost."""

    peers: tuple[SilentPeer, ...]


class FindOutdated(msgspec.Struct, frozen=True, tag=True):
    """A request to count, or to close, the connections that use an old protocol or route."""

    request: OutdatedRequest


class ListConnections(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """A request for the first page of the open connections, or with `continues` for the next one.

    `claims` are the JWT claims that the agent's rules test, under the names of `mesh.model.security.claims`.
    """

    continues: bool = False
    claims: tuple[str, ...] = ()


class CloseConnections(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """The agent's decision about the last page. It cancels the delayed closures of the page's other connections."""

    closures: tuple[Closure, ...] = ()


class Ack(msgspec.Struct, frozen=True, tag=True):
    """A reply that this configuration version is in effect."""

    version: int


class Nack(msgspec.Struct, frozen=True, tag=True):
    """A reply that this configuration version was rejected. The previous one stays in effect."""

    version: int
    error: str
    has_failed: bool = False  # it is the reply to a `Query` that has failed


class Pong(msgspec.Struct, frozen=True, tag=True):  # positional: the end-to-end tests build it so
    """The worker's status. `config_version` is -1 before the first configuration."""

    pid: int
    uptime_s: float
    config_version: int
    package_version: str
    draining: bool = False
    protocol: int = 1  # a worker that omits it is below `CONNECTIONS_PROTOCOL`
    met_unknown_key: bool = False  # since the last Ping, a request had a JWT signed with an unknown key
    sandbox_gaps: str = ""  # what the kernel cannot deny the worker, and why
    has_lost_helper: bool = False  # it can no longer resolve names or open files
    host_secret: bytes = b""  # the oldest that it has received
    build: Build | None = None
    retention: RetentionStatus | None = None
    connections: int = 0

    def __repr__(self) -> str:
        """Omit the secret."""
        return f"Pong(pid={self.pid}, config_version={self.config_version}, draining={self.draining})"


class MetricPage(msgspec.Struct, frozen=True, kw_only=True):
    """Samples by the metric's name, each with an index into `labels`. Samples of the same series are to be summed."""

    labels: list[dict[str, str]] = []
    scalars: dict[str, list[tuple[int, int | float]]] = {}
    vectors: dict[str, list[tuple[int, tuple[int | float, ...]]]] = {}  # see `telemetry.metrics.columns_of`


class StatsReply(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """A page of samples, of traced requests as bucket exemplars (`telemetry.metrics`), or of Istio's metrics."""

    page: MetricPage | None = None
    has_more: bool = False
    examples: dict[str, tuple[str, float, float]] = {}
    istio: list[Increase] = []  # since the previous reading


class HandoverReply(msgspec.Struct, frozen=True, tag=True):
    """A page of listening sockets, one attached per key. `remaining` more are left for the next `Handover`."""

    keys: tuple[ListenerKey, ...]
    remaining: int


class ObservedReply(msgspec.Struct, frozen=True, tag=True):
    """The observed callers, by inbound listener."""

    listeners: tuple[ObservedListener, ...]


class PairsReply(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """The pairs, each with the seconds since its last call."""

    ages_s: list[tuple[Pair, float]]


class HoldReply(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    report: HoldReport


class CountReply(msgspec.Struct, frozen=True, tag=True):
    """The traffic metrics, by listener and target."""

    shown: Shown


class DescribeReply(msgspec.Struct, frozen=True, tag=True):
    """The worker's current state."""

    description: Description


class TapReply(msgspec.Struct, frozen=True, tag=True):
    """Tapped requests in the order in which they ended. `dropped` counts overflows since the tap began."""

    records: tuple[TapRecord, ...]
    dropped: int


class UsageReply(msgspec.Struct, frozen=True, tag=True):
    """The seconds since each service was last used, by the caller's proxy ID and the service's name."""

    idle_s: dict[str, dict[str, float]]


class OutdatedReply(msgspec.Struct, frozen=True, tag=True):
    """The connections that use an old protocol or route, or that were closed for that reason."""

    connections: tuple[OutdatedConnections, ...]


class ConnectionsReply(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    page: ConnectionPage


class CallsAdmitted(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """A notification that the worker's own rules have admitted a call since the last list of connections began."""


class SilentPeers(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """A notification that connections wait for these peers. The agent may follow up with `AbandonPeers`."""

    peers: tuple[SilentPeer, ...]


class Demand(msgspec.Struct, frozen=True, tag=True):
    """A notification that a connection needs a service that is not loaded. The agent follows up with `Usage`."""


class Ask(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """A filter's request to the agent, which waits for `timeout_s`."""

    number: int
    data: bytes
    timeout_s: float


class Answer(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """The agent's response to the `Ask` with this number."""

    number: int
    data: bytes


Query = Stats | Observed | ListPairs | ReportHold | Count | Describe | Tap | Usage | FindOutdated
Request = (
    Configure
    | Reconfigure
    | Ping
    | Stats
    | Drain
    | Retain
    | Adopt
    | Handover
    | Observed
    | ListPairs
    | ReportHold
    | Count
    | Describe
    | Tap
    | EndTap
    | Usage
    | ProbeHosts
    | AbandonPeers
    | FindOutdated
    | Answer
    | ListConnections
    | CloseConnections
)
Reply = (
    Ack
    | Nack
    | Pong
    | StatsReply
    | HandoverReply
    | ObservedReply
    | PairsReply
    | HoldReply
    | CountReply
    | DescribeReply
    | TapReply
    | UsageReply
    | Demand
    | OutdatedReply
    | Ask
    | Load
    | ConnectionsReply
    | CallsAdmitted
    | SilentPeers
)

REQUESTS: Codec[Request] = Codec(Request)
REPLIES: Codec[Reply] = Codec(Reply)


def frame(message: Request | Reply) -> bytes:
    """Encode a message with its length prefix. Raises LimitExceeded if it exceeds the wire limit."""
    data = REQUESTS.encode(message) if isinstance(message, Request) else REPLIES.encode(message)
    return _LENGTH.pack(len(data)) + data


class FrameReader:
    """A reader of frames from a stream. Only one task may use it at a time."""

    def __init__(self, stream: trio.abc.ReceiveStream) -> None:
        self._stream = stream
        self._buffer = bytearray()

    async def _fill(self, count: int) -> bool:
        while len(self._buffer) < count:
            try:
                data = await self._stream.receive_some(65536)
            except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
                raise Unreachable(f"the control connection broke: {error}") from error
            if not data:
                if self._buffer:
                    raise ProtocolError(
                        "the control connection between agent and proxy worker closed in the middle of a message"
                    )
                return False
            self._buffer += data
        return True

    async def read(self) -> bytes | None:
        """Return the next payload, or None at EOF. Raises ProtocolError, or Unreachable if the stream breaks."""
        if not await self._fill(_LENGTH.size):
            return None
        (length,) = _LENGTH.unpack_from(self._buffer)
        if length > WIRE_BYTES_MAX:
            raise ProtocolError(
                f"a worker control message of {length} bytes exceeds the limit of {WIRE_BYTES_MAX} bytes"
            )
        await self._fill(_LENGTH.size + length)
        data = bytes(memoryview(self._buffer)[_LENGTH.size : _LENGTH.size + length])
        del self._buffer[: _LENGTH.size + length]
        return data
