"""The list of the changes that an upgrade makes to a cluster."""

from collections.abc import Callable, Iterable
from typing import Final

import msgspec

from agent.upgrade.change import Change, in_order
from agent.upgrade.members import Members, older_members
from mesh.agent_levels import PREVIOUS
from mesh.state.store import Store


class StoredCluster(msgspec.Struct, frozen=True, kw_only=True):
    """A datacenter as the sources of changes read it. Its `store` is not migrated yet."""

    store: Store
    members: Members
    datacenter: str


# A source compares this release with PREVIOUS. For older data, the changelog has the steps.
_SOURCES: Final[tuple[Callable[[StoredCluster], Iterable[Change]], ...]] = (
    lambda cluster: older_members(cluster.members, cluster.datacenter),
)


def has_begun(store: Store, members: Members) -> bool:
    """Return whether a server of this release has run already, so that there is nothing left to check."""
    return store.formats > PREVIOUS.formats or members.has_upgraded_server


def list_changes(store: Store, members: Members, datacenter: str) -> list[Change]:
    """Return what changes when the servers with this state are upgraded."""
    cluster = StoredCluster(store=store, members=members, datacenter=datacenter)
    return in_order(change for source in _SOURCES for change in source(cluster))
