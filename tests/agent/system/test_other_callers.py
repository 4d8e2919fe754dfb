"""The connections to a port, as the kernel lists them."""

import os
import socket

from agent.system.net.listening import other_callers


def test_only_the_connections_of_unexpected_users_are_counted():
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(address := server.getsockname()):
        assert other_callers(address[1], lambda user, _: user == os.getuid()) == 0
        assert other_callers(address[1], lambda user, _: user != os.getuid()) == 1
