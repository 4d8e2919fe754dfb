"""Clients of a real cluster whose history is searched for an order afterwards, whatever happened to the servers."""

from __future__ import annotations

import base64
import http.client
import json
import math
import threading
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from random import Random

from tests.support.agents.processes import AgentProcess, wait_until
from tests.support.faults.linearizability import Operation, violation

KEYS = 3
ANSWERED_MIN = 51
"""A shorter history would prove little."""
PAUSE_S = 0.005
"""Between two calls of a client; a history should be long, not the load heavy."""
GIVE_UP_S = 15.0
"""Longer than any server is frozen: what it answers when it thaws is part of the history."""


class HistoryClient(threading.Thread):
    """Reads, writes, compares-and-sets and deletes a few keys through one agent, one call after the other.

    Some writes go to keys of their own, which nobody touches again: `kept` are those that were acknowledged.
    """

    def __init__(self, agent: AgentProcess, number: int, folder: str, pause_s: float) -> None:
        super().__init__(daemon=True)
        self._pause_s = pause_s
        # Kept open: a server that thaws must find requests where it looks first, beside the news of a new leader.
        self._connection = http.client.HTTPConnection(agent.address, agent.http, timeout=GIVE_UP_S)
        self._number = number
        self._folder = folder
        self._ended = threading.Event()
        self._rng = Random(f"{folder}/{number}")
        self._written = 0
        self.history: list[Operation] = []
        self.kept: list[str] = []

    def run(self) -> None:
        while not self._ended.wait(self._rng.random() * 2 * self._pause_s if self.history else 0.0):
            key = f"{self._folder}/{self._rng.randrange(KEYS)}"
            match self._rng.choices(("get", "put", "cas", "delete", "keep"), (8, 4, 2, 1, 1))[0]:
                case "get":
                    self._get(key)
                case "put":
                    self._write(Operation(key, "put", time.monotonic(), value=self._new_value()))
                case "delete":
                    self._write(Operation(key, "put", time.monotonic(), value=None))
                case "keep":
                    value = self._new_value()
                    key = f"{self._folder}/kept/{value}"
                    if self._write(Operation(key, "put", time.monotonic(), value=value)):
                        self.kept.append(key)
                case "cas":
                    found = self._get(key)
                    if found is not None:
                        expected, index = found
                        one = Operation(key, "cas", time.monotonic(), value=self._new_value(), expected=expected)
                        self._write(one, f"?cas={index}")

    def _new_value(self) -> str:
        self._written += 1
        return f"{self._number}-{self._written}"

    def _get(self, key: str) -> tuple[str | None, int] | None:
        """The value and its index, which stands for it in a compare-and-set; None when there was no answer."""
        called = time.monotonic()
        response = self._request("GET", f"/v1/kv/{key}{self._rng.choice(('', '?consistent'))}", None)
        if response is None or response[0] not in (200, 404):
            return None
        found: tuple[str | None, int] = (None, 0)
        if response[0] == 200:
            row = json.loads(response[1])[0]
            found = (base64.b64decode(row["Value"]).decode(), row["ModifyIndex"])
        self.history.append(Operation(key, "get", called, time.monotonic(), result=found[0]))
        return found

    def _write(self, operation: Operation, query: str = "") -> bool:
        """Whether it was acknowledged. Any other answer leaves open whether it was, or will be, written."""
        method, body = ("DELETE", None) if operation.value is None else ("PUT", str(operation.value).encode())
        response = self._request(method, f"/v1/kv/{operation.key}{query}", body)
        if response is None:
            return False
        is_done = response == (200, b"true")
        if is_done or (operation.kind == "cas" and response == (200, b"false")):
            operation = replace(operation, returned=time.monotonic(), result=is_done)
        self.history.append(operation)
        return is_done

    def _request(self, method: str, path: str, body: bytes | None) -> tuple[int, bytes] | None:
        """Status and body, status 0 when no answer came; None when nobody was there to be asked."""
        try:
            self._connection.request(method, path, body)
            response = self._connection.getresponse()
            return response.status, response.read().strip()
        except (OSError, http.client.HTTPException) as error:
            self._connection.close()
            return None if isinstance(error, ConnectionRefusedError) else (0, b"")

    def stop(self) -> None:
        """Ends it after the call under way."""
        self._ended.set()
        self.join(4 * GIVE_UP_S)
        assert not self.is_alive()
        self._connection.close()


class Clients:
    """Of one history."""

    def __init__(self, folder: str) -> None:
        self._folder = folder
        self._clients: list[HistoryClient] = []

    def add(self, agents: Iterable[AgentProcess], pause_s: float = PAUSE_S) -> None:
        """Starts one more client at each, which waits so long on average between two calls."""
        for agent in agents:
            client = HistoryClient(agent, len(self._clients), self._folder, pause_s)
            self._clients.append(client)
            client.start()

    @property
    def history(self) -> list[Operation]:
        return [operation for client in self._clients for operation in client.history]

    @property
    def kept(self) -> list[str]:
        """Keys that were acknowledged, and that nobody has touched since."""
        return [key for client in self._clients for key in client.kept]

    def write_times(self) -> list[tuple[float, float]]:
        """Of every acknowledged write, when it was called and answered, in the order of the answers."""
        found = [(one.called, one.returned) for one in self.history if one.kind != "get" and one.returned != math.inf]
        return sorted(found, key=lambda times: times[1])

    def wait_for_answers(self) -> None:
        """Wait until the history is long enough to be checked."""
        wait_until(
            lambda: sum(not operation.is_pending for operation in self.history) >= ANSWERED_MIN,
            why=lambda: f"fewer than {ANSWERED_MIN} of {len(self.history)} calls were answered",
        )

    def stop(self) -> None:
        for client in self._clients:
            client.stop()

    def check(self) -> None:
        """Fails when no order of the calls explains the answers."""
        found = violation(self.history)
        assert found is None, found


@contextmanager
def linearizable(agents: Sequence[AgentProcess], clients: Clients) -> Iterator[None]:
    """While this is open a client at each agent calls; at the end all answers must fit one order of the calls."""
    clients.add(agents)
    try:
        yield
        clients.wait_for_answers()
    finally:
        clients.stop()
    clients.check()
