"""Listening sockets: of several workers on one address, and what they pass on to their connections."""

import select
import socket

import pytest

from agent.dataplane.io.sockets import listen
from agent.dataplane.upstream.dialed import dial_socket
from agent.host.workers.socket_table import SocketTable
from mesh.errors import ConfigError
from mesh.proxy.sidecar_config import ListenerKey
from tests.support.host.deadlines import DEADLINE_S
from tests.support.host.loopback import loopback_address


def test_sockets_can_share_an_address_with_each_other_but_not_with_another_program():
    address = loopback_address()
    keys = [ListenerKey(address, port) for port in (7001, 7002)]
    table = SocketTable(3)
    assert len(table.bind(keys, [0, 1]).new) == 4
    assert len(table.bind(keys, [0, 1, 2]).new) == 2
    with pytest.raises(ConfigError, match="port 7001"):
        listen(keys[0])
    stranger = ListenerKey(address, 7003)
    with listen(stranger):
        assert table.bind([*keys, stranger], [0, 1]).taken.keys() == {stranger}
    assert sorted(table.of(0)) == sorted(table.of(2)) == keys
    table.close_place(1)
    table.keep_only(keys[:1])
    assert [len(table.of(place)) for place in range(3)] == [1, 0, 1]
    table.close_all()
    listen(keys[0]).close()


def congestion_control(sock):
    return sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).rstrip(b"\0")


def test_only_loopback_sockets_override_the_hosts_congestion_control():
    with listen(ListenerKey(loopback_address(), 7001)) as listener, dial_socket("127.0.0.1") as dialed:
        dialed.connect_ex(listener.getsockname())
        listener.settimeout(DEADLINE_S)
        with listener.accept()[0] as accepted:
            assert {congestion_control(sock) for sock in (listener, dialed, accepted)} == {b"reno"}
    with socket.socket() as usual, dial_socket("192.0.2.1") as far, listen(ListenerKey("0.0.0.0", 0)) as everywhere:
        assert congestion_control(far) == congestion_control(everywhere) == congestion_control(usual)


def test_connections_are_spread_again_although_a_socket_was_shut_down():
    key, table = ListenerKey(loopback_address(), 7001), SocketTable(3)
    table.bind([key], range(3))
    table.steer(to_one=True)
    table.of(2)[key].shutdown(socket.SHUT_RD)
    table.steer(to_one=False)
    for _ in range(40):
        socket.create_connection((key.address, key.port), DEADLINE_S).close()
    assert all(select.select([table.of(place)[key]], [], [], DEADLINE_S)[0] for place in range(2))
    table.close_all()
