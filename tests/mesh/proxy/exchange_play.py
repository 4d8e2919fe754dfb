"""Scripts for exchanges: what happens to one, and all that it does about it, in order and in words.

    play = Play()
    assert play.begins() == ["asks for a channel"]
    assert play.connects() == ["> GET / HTTP/1.1|host: api||"]
    assert play.answers(OK, b"ok") == ["< HTTP/1.1 200 OK|content-length: 2||ok", "keeps channel 1", "is over"]

`>` is what the endpoint gets, `<` the caller, `|` a line's end. What a line of a script does not name has not happened.
"""

import random
from collections.abc import Callable

from mesh.http.h1 import ClientConnection, ServerConnection
from mesh.http.head import RequestHead, ResponseHead
from mesh.proxy.http_exchange import Exchange, Plan

OK = ResponseHead(200, (), 2)

Tell = Callable[[str], None]


class Side:
    """A connection that exists in the script only."""

    connection = None

    def __init__(self, name: str, arrow: str, tell: Tell, codec=None, *, reused: bool = False) -> None:
        self.name, self.codec, self.reused = name, codec, reused
        self.deadline = float("inf")
        self.write_blocked = False
        self.relay = None
        self._arrow, self._tell = arrow, tell
        self._is_stopped = False

    def write(self, data: bytes) -> None:
        if data:
            self._tell(f"{self._arrow} " + data.decode().replace("\r\n", "|"))

    def pause_reading(self) -> None:
        if not self._is_stopped:
            self._is_stopped = True
            self._tell(f"stops {self.name}")

    def resume_reading(self) -> None:
        if self._is_stopped:
            self._is_stopped = False
            self._tell(f"lets {self.name} go on")

    def shutdown_write(self) -> None:
        self._tell(f"ends the stream to {self.name}")

    def close(self, *, linger: bool = False) -> None:
        self._tell(f"closes {self.name}")

    def abort(self) -> None:
        self._tell(f"resets {self.name}")

    def exchange_done(self, *, close: bool) -> None:
        if close:
            self.close()

    def relay_begins(self, relay) -> None:
        self.relay = relay

    def handed_to(self, attempt) -> None:
        self._tell(f"takes over {self.name}")

    def set_deadline(self, deadline: float) -> None:
        self.deadline = deadline

    def progress(self) -> None:
        """Idleness is the connections' affair."""


class Play:
    """An exchange, its caller and its target. The last is `Target` and `Dispatcher` in one, and its clock stands."""

    name = "api"
    watched = False
    unreached = ()
    now = 100.0

    def __init__(self, method: bytes = b"GET", *, head: RequestHead | None = None, codec=None, **fields) -> None:
        self._told: list[str] = []
        self._channels = 0
        self.rng = random.Random(0)
        self.reactor = self
        self.caller = Side("the caller", "<", self._told.append, codec or ServerConnection())
        head = head or RequestHead(method, b"/", None, b"api", (), **fields)
        self.exchange = Exchange(self.caller, self, Plan(self), head, self.now)

    # ---- the script

    def since(self) -> list[str]:
        """What the exchange has done since somebody last looked."""
        told, self._told[:] = list(self._told), ()
        return told

    def begins(self, body: bytes = b"", *, ended: bool = True) -> list[str]:
        self.exchange.begin(body, ended=ended)
        return self.since()

    def sends(self, body: bytes) -> list[str]:
        self.exchange.request_body(body)
        return self.since()

    def has_sent_all(self) -> list[str]:
        self.exchange.request_end()
        return self.since()

    def connects(self, *, reused: bool = False) -> list[str]:
        self._channels += 1
        side = Side(f"channel {self._channels}", ">", self._told.append, ClientConnection(), reused=reused)
        self.exchange.channel_ready(side)
        return self.since()

    def answers(self, head: ResponseHead | None, body: bytes = b"", *, ended: bool = True) -> list[str]:
        self.exchange.response(head, body, ended=ended)
        return self.since()

    def loses_channel(self, kind: str = "reset") -> list[str]:
        self.exchange.channel_lost(kind)
        return self.since()

    def drains(self, side: Side) -> list[str]:
        side.write_blocked = False
        if side is self.caller:
            self.exchange.caller_drained()
        else:
            self.exchange.channel_drained()
        return self.since()

    # ---- what the exchange asks of its target and dispatcher

    def unix_time(self) -> float:
        return 1_000_000.0

    def acquire(self, attempt, exchange) -> None:
        self._told.append("asks for a channel")

    def release(self, attempt, channel, *, reusable: bool) -> None:
        self._told.append(f"{'keeps' if reusable else 'drops'} {channel.name}")

    def give_up(self, attempt) -> None:
        self._told.append("wants no channel any more")

    def is_peer(self, spiffe_id: str) -> bool:
        return spiffe_id == "spiffe://mesh/api"

    def finished(self, exchange) -> None:
        self._told.append("is over")
