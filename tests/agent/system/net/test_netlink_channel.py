"""A channel's socket serves many queries, and none gets the rest of an earlier response."""

import socket
from contextlib import ExitStack, closing, nullcontext

from agent.system.net.listening import listeners
from agent.system.net.netlink import Channel


def test_each_query_is_current_even_after_one_that_was_cut_short():
    def ports(**options):
        return {listener.port for listener in listeners(socket.AF_INET, channel=channel, **options)}

    with closing(Channel(nullcontext)) as channel, ExitStack() as stack:
        for _ in range(3):
            port = stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1]
            assert port in ports()
            assert ports(only_port=port) == {port}
            assert ports(limit=1)
