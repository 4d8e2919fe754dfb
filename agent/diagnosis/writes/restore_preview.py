"""The dry run of a restore. It runs the state machine's own code on a copy of the current state."""

from collections.abc import Iterable
from typing import Final

from agent.diagnosis.writes.dry_run import Proposal
from mesh.errors import TooNew
from mesh.model.command import RestoreEnd, RestoreReport
from mesh.model.formats import Level
from mesh.model.intentions.intention import WILDCARD, Intention
from mesh.state.backups.outlasting import carry_over
from mesh.state.backups.returning_access import ending_access
from mesh.state.snapshot import restore_store

_INDEX: Final = 1 << 52  # later than every write


def preview_restore(
    saved: Iterable[bytes], running: Iterable[bytes], command: RestoreEnd
) -> tuple[RestoreReport, tuple[str, ...], Proposal]:
    """Return the report that a restore would give, the access that it would end, and its changes of rules."""
    current = restore_store(running)
    if current.formats < Level.EXACT_RESTORES:  # a server runs PREVIOUS
        raise TooNew("a server runs an older version of Mesh: upgrade all servers, then restore the snapshot")
    restored = restore_store(saved, written_at=_INDEX)
    report = carry_over(restored, current, command, _INDEX)
    before, after = current.config.rows, restored.config.rows
    intentions = {**restored.intentions.rows, **restored.overruling}
    if restored.intention_default != current.intention_default:  # a dry run has one default
        intentions.setdefault((WILDCARD, WILDCARD), Intention(WILDCARD, WILDCARD, "deny"))
    unchanged = {
        key
        for key, old in before.items()
        if key in after and (old.body, old.meta) == (after[key].body, after[key].meta)
    }
    proposal = Proposal(
        written=[entry for key, entry in after.items() if key not in unchanged],
        deleted=[entry for key, entry in before.items() if key not in after],
        restored=[*intentions.values()],
    )
    ended = ending_access(current, restored)
    if restored.roots is not current.roots:
        ended = ("this cluster's service CA, virtual IPs and tokens, because the snapshot is another cluster's", *ended)
    return report, ended, proposal
