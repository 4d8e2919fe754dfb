"""Clients of a raft world: a few keys, one call after the other, and the history that they saw."""

from __future__ import annotations

from dataclasses import replace

from mesh.raft.peer import Peer
from tests.sim.raft_host import Command
from tests.sim.raft_world import World
from tests.support.faults.linearizability import Operation, violation

KEYS = "xyz"


CLIENTS = 10
GIVE_UP_S = 1.0


class Clients:
    """Each has one call at a time, which it gives up after a while; the call may still take effect.

    They read as the agent does: from the leader's state while it has its lease, else (or when asked for consistency)
    once a quorum has confirmed it. Stale reads, by anyone, are checked on the spot.
    """

    def __init__(self, world: World) -> None:
        self._world = world
        self._last_seen: dict[str, int | None] = dict.fromkeys(KEYS)
        self._busy_until = [0.0] * CLIENTS
        self._states: list[dict[str, int]] = [{}]
        """The keys after each committed entry."""
        self._looked: dict[str, tuple[Peer, int]] = {}
        self.history: list[Operation] = []

    def call(self, name: str) -> None:
        """A free client calls that server, which answers now or when it wakes from its pause."""
        rng, world = self._world.rng, self._world
        client = next((number for number, until in enumerate(self._busy_until) if until <= world.now), None)
        if client is None:
            return
        self._busy_until[client] = gives_up = world.now + GIVE_UP_S
        number, value, host = len(self.history), len(self.history), world.hosts[name]
        key, kind = rng.choice(KEYS), rng.choice(("get", "consistent", "put", "cas"))
        expected = self._last_seen[key] if kind == "cas" else None
        asked = Operation(key, "get", world.now)
        self.history.append(asked)

        def read(found: int | None) -> None:
            """The answer to a read, or to a failed cas, which is one."""
            if world.now < gives_up:
                self._busy_until[client] = world.now
                self._last_seen[key] = found
                self.history[number] = replace(asked, returned=world.now, result=found)

        def written(found: int | None) -> None:
            if kind == "cas" and found != expected:
                read(found)
            elif world.now < gives_up:
                self._busy_until[client] = world.now
                self.history[number] = replace(self.history[number], returned=world.now, result=True)

        def arrived() -> None:
            node = host.node
            assert node is not None
            if not node.is_leader:
                self._busy_until[client] = world.now
            elif kind == "get" and node.lease_valid(world.clock(host)):
                read(host.keys.get(key))
            elif kind in ("get", "consistent"):
                world.read(name, lambda: read(host.keys.get(key)))
            else:
                data = b"%s=%d" % (key.encode(), value)
                world.commands[data] = Command(key, value, expected, is_conditional=kind == "cas")
                self.history[number] = replace(
                    asked, kind="cas" if kind == "cas" else "put", value=value, expected=expected
                )
                if world.propose(name, data, written) is None:
                    self.history[number] = asked  # refused, so it never happens
                    self._busy_until[client] = world.now

        world.arrive(host, arrived)

    def look(self, name: str) -> None:
        """A stale read: some committed state, never an older one while the server runs, and no younger than it says."""
        world, host = self._world, self._world.hosts[name]
        node = host.node
        if node is None or host.paused_until > world.now:
            return
        applied = node.log.applied
        for index in range(len(self._states), applied + 1):
            state, command = self._states[-1], world.commands.get(world.committed[index][1])
            if command is not None and (not command.is_conditional or state.get(command.key) == command.expected):
                state = {**state, command.key: command.value}
            self._states.append(state)
        assert host.keys == self._states[applied], f"stale read at {name}: not what was committed up to {applied}"
        before, seen = self._looked.get(name, (node, 0))
        assert node is not before or applied >= seen, f"stale read at {name}: went back from {seen} to {applied}"
        self._looked[name] = (node, applied)
        if not node.is_leader:
            age_s = (world.clock(host) - node.contact_s) / host.clock_rate
            assert age_s >= world.now - host.heard_at - 1e-6, f"stale read at {name}: heard no leader {age_s:.3f} s ago"

    def check(self) -> None:
        """13: every answer fits one order of all calls."""
        found = violation(self.history)
        assert found is None, f"13: {found}"
