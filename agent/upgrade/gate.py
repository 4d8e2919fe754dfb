"""The check at the start of a server whose state is not migrated yet.

The packages and the chart check before they stop the running agent. This check covers every other installation. It
precedes all migrations, so the earlier version can be started again.
"""

from collections.abc import Iterator

from agent.common.config import AgentConfig
from agent.upgrade.change import RELEASE, Change, format_changes, format_names, in_order
from agent.upgrade.listing import has_begun, list_changes
from agent.upgrade.members import Members, request_members
from agent.upgrade.outcome import Outcome
from agent.upgrade.stored_state import state_in_folder
from mesh.agent_levels import PREVIOUS
from mesh.errors import ConfigError
from mesh.model.check import SERF_HEALTH_ID, Check
from mesh.model.query import ListNodeHealth
from mesh.state import queries
from mesh.state.store import Store


async def check_before_start(config: AgentConfig, outcome: Outcome | None) -> None:
    """Raise ConfigError with the list of changes, unless that is empty. `outcome` is that of an earlier check."""
    assert config.raft_folder is not None
    store = state_in_folder(config.raft_folder)
    if not store.cluster_id:  # the server has never been in a cluster
        return
    members = await request_members(config)
    if not has_begun(store, members):
        unchecked = () if outcome == "passed" else _unchecked_members(store, members, config.node_name)
        if changes := in_order((*list_changes(store, members, config.datacenter), *unchecked)):
            raise ConfigError(
                f"the upgrade to {RELEASE} would change this cluster:\n\n{format_changes(changes)}\n\n"
                "Nothing was changed. Start the earlier version again to correct these entries, or accept them: "
                f"start this version once with -accept-upgrade={RELEASE}, or with MESH_ACCEPT_UPGRADE={RELEASE}"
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
