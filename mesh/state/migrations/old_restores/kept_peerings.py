"""The peerings that were deleted or got other secrets after a backup, and that a restore does not revert."""

from mesh.model.command import PeeringDelete, PeeringSet
from mesh.state.store import Store


def keep_ended_peerings(backup: Store, current: Store, index: int) -> tuple[list[str], list[str]]:
    """Repeat those changes in a backup. Return a line for each peering that stays, and for each that is left out."""
    kept, left_out = [], []
    for name, saved in sorted(backup.peerings.rows.items()):
        running, secrets = current.peerings.rows.get(name), current.peerings.secrets.get(name)
        if saved.has_ended or (running and not running.has_ended and secrets == backup.peerings.secrets[name]):
            continue
        cas_index = saved.modify_index
        if running is None or running.peering_id != saved.peering_id:
            backup.peerings.apply(PeeringDelete(name, cas_index), backup.remotes, index, set())
            cas_index = 0
        if running is not None:
            command = PeeringSet(running, cas_index, secrets, current.remotes.clusters.get(running.origin))
            backup.peerings.apply(command, backup.remotes, index, set())
        if running is None or running.has_ended:
            left_out.append(f"peering {name}")
        else:
            kept.append(f"peering {name}")
    return kept, left_out
