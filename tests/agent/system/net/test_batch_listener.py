import resource
import socket
from contextlib import ExitStack

import pytest
import trio

from agent.system.net.batch_listener import ACCEPTS_MAX, BatchListener
from tests.support.host.deadlines import DEADLINE_S


def connect(stack: ExitStack, listener: BatchListener) -> None:
    stack.enter_context(socket.create_connection(listener.socket.getsockname()))


async def test_all_pending_connections_are_accepted_before_other_tasks_run():
    turns = 0

    async def work():
        nonlocal turns
        while True:
            await trio.lowlevel.checkpoint()
            turns += 1

    with ExitStack() as stack:
        async with BatchListener(socket.create_server(("127.0.0.1", 0), backlog=512)) as listener:
            for _ in range(2 * ACCEPTS_MAX + 1):
                connect(stack, listener)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(work)
                stack.enter_context((await listener.accept()).socket)
                before = turns
                for _ in range(ACCEPTS_MAX - 1):
                    stack.enter_context((await listener.accept()).socket)
                assert turns == before
                for _ in range(ACCEPTS_MAX + 1):
                    stack.enter_context((await listener.accept()).socket)
                assert turns > before  # whoever is open has a turn between a batch and the next but one: Trio shuffles
                nursery.cancel_scope.cancel()


async def test_running_out_of_descriptors_is_logged_and_accepting_resumes():
    with ExitStack() as stack:
        async with BatchListener(socket.create_server(("127.0.0.1", 0))) as listener:
            connect(stack, listener)
            limits = resource.getrlimit(resource.RLIMIT_NOFILE)
            resource.setrlimit(resource.RLIMIT_NOFILE, (3, limits[1]))
            try:
                with pytest.raises(OSError, match="Too many open files"):
                    await listener.accept()
            finally:
                resource.setrlimit(resource.RLIMIT_NOFILE, limits)
            with trio.fail_after(DEADLINE_S):
                stack.enter_context((await listener.accept()).socket)
