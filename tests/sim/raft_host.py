"""A machine of the simulated world, and what its state machine keeps."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field

from agent.server.raft.store import DurableRaftStore
from mesh.raft.peer import Peer
from tests.sim.raft_disk import SimulatedDisk
from tests.sim.raft_invariants import Seen


@dataclass(frozen=True, slots=True)
class Command:
    """What an entry does to the keys of the state machine: set one, if it holds `expected` or that does not matter."""

    key: str
    value: int
    expected: int | None = None
    is_conditional: bool = False


@dataclass
class Host:
    """One machine: its disk stays, its node comes and goes. `state` is a hash over everything applied."""

    name: str
    disk: SimulatedDisk
    node: Peer | None = None
    store: DurableRaftStore | None = None
    is_lost: bool = False
    """Its disk is damaged beyond use; a new server has to take its place."""
    former_disk: SimulatedDisk | None = None
    """The one that was replaced by an empty one."""
    life: int = 0
    clock_rate: float = 1.0
    clock_offset: float = 0.0
    paused_until: float = 0.0
    heard_at: float = -math.inf
    """When a leader's message last arrived in its present life."""
    timer: float = 0.0
    state: int = 0
    keys: dict[str, int] = field(default_factory=dict)
    unfinished: list[Callable[[], object]] = field(default_factory=list)
    """The write under way."""
    saving: Callable[[], object] | None = None
    """The snapshot under way."""
    proposals: dict[int, tuple[int, bytes, Callable[[int | None], None] | None]] = field(default_factory=dict)
    reads: dict[int, tuple[int, Callable[[], None] | None]] = field(default_factory=dict)
    confirmed: list[tuple[int, int, Callable[[], None] | None]] = field(default_factory=list)
    seen: Seen = field(default_factory=Seen)
