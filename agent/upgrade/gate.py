"""The check at the start of a server whose state is not migrated yet.

The packages and the chart check before they stop the running agent. This check covers every other installation. It
precedes all migrations, so the earlier version can be started again.
"""

from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from agent.common.config import AgentConfig
from agent.upgrade.change import RELEASE, Change, format_changes, format_names, in_order
from agent.upgrade.listing import has_begun, list_changes
from agent.upgrade.members import Members, members_after_join, request_members
from agent.upgrade.outcome import FINAL, Outcome, record_outcome
from agent.upgrade.stored_state import state_in_folder
from mesh.agent_levels import PREVIOUS
from mesh.errors import ConfigError, ProtocolError, StorageFailed
from mesh.gossip.members import Member
from mesh.model.check import SERF_HEALTH_ID, Check
from mesh.model.query import ListNodeHealth
from mesh.state import queries
from mesh.state.store import Store


async def check_before_start(config: AgentConfig, outcome: Outcome | None) -> bool:
    """Raise ConfigError with the list of changes, unless that is empty. `outcome` is that of an earlier check.

    Return False if the server has never been in a cluster, so that nothing could be checked.
    """
    assert config.raft_folder is not None
    try:
        store = state_in_folder(config.raft_folder)
    except (StorageFailed, ProtocolError) as error:
        raise ConfigError(str(error)) from error
    if not store.cluster_id:
        return False
    members = await request_members(config)
    if not has_begun(store, members):
        changes = list_changes(store, members, config.datacenter)
        unchecked = _unchecked_members(store, members, config.node_name)
        _require_none(
            outcome.unaccepted(changes) if outcome else (*changes, *unchecked), "Start the earlier version again"
        )
    return True


async def check_joined_cluster(store: Store, lan: Sequence[Member], wan: Sequence[Member], config: AgentConfig) -> None:
    """Raise ConfigError with the list of changes, unless that is empty or another server has begun the upgrade."""
    members = await members_after_join(config, lan, wan)
    if not has_begun(store, members):
        _require_none(list_changes(store, members, config.datacenter), "This server has left. Use another server")
    record_outcome(Path(config.data_dir), FINAL)


def _require_none(changes: Iterable[Change], first_step: str) -> None:
    if ordered := in_order(changes):
        raise ConfigError(
            f"the upgrade to {RELEASE} would change this cluster:\n\n{format_changes(ordered)}\n\nNothing was changed. "
            f"{first_step} to correct these entries. To accept them, start this version once with "
            f"-accept-upgrade={RELEASE}, or with MESH_ACCEPT_UPGRADE={RELEASE}"
        )


def _unchecked_members(store: Store, members: Members, own_name: str) -> Iterator[Change]:
    """Yield the agents of which no peer has reported the release: they use no gossip, or none is running."""
    agents = (row.node.node for row in queries.run(store, ListNodeHealth()).value if any(map(_is_alive, row.checks)))
    if names := set(agents) - members.lan.keys() - {own_name}:
        yield Change(
            kind="unknown",
            subject=format_names(names),
            text=f"its release is not known, and one before {PREVIOUS.name} would be rejected",
            fix="run `mesh upgrade check` on this host while the earlier version is running",
        )


def _is_alive(check: Check) -> bool:
    return check.check_id == SERF_HEALTH_ID and check.status == "passing"
