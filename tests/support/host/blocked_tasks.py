"""Waiting for code that hands work to threads."""

import trio.testing


async def all_blocked():
    """Wait until no task can run and no thread is working."""
    await trio.testing.wait_all_tasks_blocked()
    while trio.testing.active_thread_count():
        await trio.testing.wait_all_threads_completed()
        await trio.testing.wait_all_tasks_blocked()
