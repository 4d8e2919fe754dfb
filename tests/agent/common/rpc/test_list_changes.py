"""A list that is read again is transferred only where it has changed."""

import random

import pytest
import trio

from agent.common.rpc.calls import OWN, ReadResponse
from agent.common.rpc.list_changes import VERSION_S
from agent.common.rpc.result_parts import ResultReceiver, ResultSender
from mesh.errors import ProtocolError
from mesh.model.config.config_entry import ConfigEntry
from mesh.model.query import IndexedResult, ListConfigEntries, ReadMeta
from mesh.wire import encode

QUERY = ListConfigEntries("service-defaults")


def entry(number, index=1):
    return ConfigEntry("service-defaults", f"service-{number}", {"Protocol": "http"}, modify_index=index)


class Server:
    """A server with a list."""

    def __init__(self, count):
        self.rows, self.sent_bytes = [entry(number) for number in range(count)], 0
        self._sender = ResultSender()

    async def send(self, part):
        if part.result_id:
            response = await self._sender.following(part)
        else:
            response = await self._sender.first(QUERY, IndexedResult(tuple(self.rows), ReadMeta(1)), part.known)
        self.sent_bytes += len(response)
        return response

    async def read_by(self, receiver):
        self.sent_bytes = 0
        rows = (await receiver.read(QUERY, OWN, self.send)).value
        assert rows == tuple(self.rows)
        return rows


@pytest.mark.parametrize("count", [300, 3000])
async def test_one_changed_row_costs_the_same_in_a_longer_list(count):
    server, receiver = Server(count), ResultReceiver()
    first = await server.read_by(receiver)
    assert await server.read_by(receiver) is first
    assert server.sent_bytes < 200
    server.rows[100] = entry(100, index=2)
    second = await server.read_by(receiver)
    assert server.sent_bytes < 500
    assert [at for at in range(count) if first[at] is not second[at]] == [100]


async def test_every_reader_gets_the_current_rows_whichever_server_responds():
    rng, servers = random.Random(1), [Server(200), Server(200)]
    receivers, rows = [ResultReceiver(), ResultReceiver()], servers[0].rows
    for index in range(2, 300):
        at = rng.choice((0, len(rows), rng.randint(0, len(rows))))
        rows[at : at + rng.randint(0, 2)] = [entry(f"{index}-{number}") for number in range(rng.randint(0, 2))]
        server = rng.choice(servers)
        server.rows = rows if rng.random() < 0.9 else rows[rng.randint(1, 200) :]  # as ACLs filter them
        await server.read_by(rng.choice(receivers))


async def test_unchanged_entries_stay_the_same_objects_after_the_server_has_dropped_their_version(autojump_clock):
    server, receiver = Server(300), ResultReceiver()
    first = await server.read_by(receiver)
    whole_bytes = server.sent_bytes
    await trio.sleep(VERSION_S + 1)
    second = await server.read_by(receiver)
    assert server.sent_bytes == whole_bytes
    assert all(before is after for before, after in zip(first, second, strict=True))


async def test_a_response_that_keeps_more_rows_than_the_reader_has_is_rejected():
    async def send(_part):
        return encode(ReadResponse(encode(()), ReadMeta(1), kept=(1, 0)))

    with pytest.raises(ProtocolError, match="keeps 1 and 0 rows of a list of 0"):
        await ResultReceiver().read(QUERY, OWN, send)
