"""The credentials that were deleted, so that a restore does not revive them.

A restore also records the credentials that it removes itself. Those are no deletions, and return with their backup.

The table is bounded, and a cluster has no records from before `Level.EXACT_RESTORES`. `gaps` counts those losses. If it
has grown since a backup, a credential of that backup that is gone without a record can only have been deleted.
"""

from collections.abc import Iterable
from itertools import islice
from typing import Final

from mesh.model.remote.peering import Peering
from mesh.model.security.acl import AclBindingRule, AclRow, AclToken, secret_digest
from mesh.model.security.users import ADDED_MARK, user_name
from mesh.names import fold

RECORDS_MAX: Final = 16_384  # about 1 MiB in each backup


class DeletionTable:
    """The keys of credentials that have ended, oldest first. The value is false if a restore may bring one back."""

    def __init__(self) -> None:
        self.rows: dict[str, bool] = {}
        self.gaps = 0

    def record(self, keys: Iterable[str], *, is_deleted: bool = True) -> None:
        """Record the end of some credentials. An empty key is skipped."""
        for key in filter(None, keys):
            self.rows.pop(key, None)
            self.rows[key] = is_deleted
        for key in list(islice(self.rows, max(0, len(self.rows) - RECORDS_MAX))):
            del self.rows[key]
            self.gaps += 1


def acl_key(row: AclRow) -> str:
    """Return the key of a token or of a CI job from `mesh user add`, or "" for any other object.

    A token's key depends on its secret, because a new token can have a deleted one's accessor. A restore takes the
    tokens of hosts and the invitations from the running cluster, so they need no record.
    """
    if isinstance(row, AclToken) and not (row.host or row.invitation):
        digest = secret_digest(row.secret) if row.secret else row.digest
        return f"token {row.accessor} {digest[:8].hex()}"
    if isinstance(row, AclBindingRule) and row.description == ADDED_MARK:
        return user_name("user", row.auth_method, row.bind_name)
    return ""


def peering_key(peering: Peering) -> str:
    return f"peering {peering.peering_id}"


def grant_key(user: str, destination: str) -> str:
    """Return the key of a user's intention. It ends as a credential only with the user, in `mesh user remove`."""
    return f"{fold(user)} => {fold(destination)}"
