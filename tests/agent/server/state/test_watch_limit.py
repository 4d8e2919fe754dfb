"""The limit on blocking queries does not apply to a server's own tasks."""

import pytest

from agent.server.state.watches import Watches
from mesh.errors import LimitExceeded
from mesh.state.watch import AUDIT, NODES, WatchRegistry


async def test_own_tasks_can_wait_while_blocking_queries_fill_the_server(autojump_clock):
    watches = Watches(WatchRegistry(watchers_max=1))
    assert watches.tell((NODES,), lambda: None) is not None
    with pytest.raises(LimitExceeded):
        await watches.wait((NODES,), until=1.0, is_query=True)
    assert await watches.wait((AUDIT,), until=1.0) is False
