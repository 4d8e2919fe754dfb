"""Recording of permission checks in ACL `warn` mode, which allows requests and notes the permissions they need.

Permissions on `acl` are enforced even in this mode. Otherwise anyone could read or create a management token that stays
valid in `deny` mode. Enforcing ACLs does not change such a denial, so it is not recorded, and never suggested.
"""

from collections.abc import Callable, Iterable
from typing import Final

import msgspec

from mesh.acl.authorizer import WITHOUT_NAMES, Access, AclAuthorizer
from mesh.model.security.acl import ANONYMOUS_ACCESSOR, Resource

NOTES_MAX: Final = 5000
"""The limit on notes for all callers together, which bounds memory use."""
UNKNOWN: Final = "unknown"
"""The accessor recorded for callers whose secret matches no token."""
NAMES_MAX: Final = 500
"""The limit on names per caller, resource type and access. Further names are recorded as one match-all prefix."""


class UsageRecord(msgspec.Struct, frozen=True):
    """A record that one ACL token used one permission `count` times.

    `refused` is true if the token lacks the permission, so that enforced ACLs (`deny` mode) would have denied the use.
    """

    accessor: str
    resource: Resource
    access: Access
    name: str
    is_prefix: bool
    refused: bool
    count: int = 1


_Key = tuple[str, Resource, Access, str, bool, bool]


def top_folder(resource: Resource, name: str) -> str:
    """Return the top-level folder of a key, with its slash. Return "" if it has none, or for another resource."""
    return name[: name.find("/") + 1] if resource == "key" else ""


class Usage:
    """Counts of the permissions that callers have used on this agent while ACLs are in `warn` mode (not enforced)."""

    def __init__(self, is_probe: Callable[[], bool] = bool) -> None:
        """Create the counts. `is_probe` returns whether the current request's caller can do without its result."""
        self._is_probe = is_probe
        self.changes = 0  # the number of uses so far
        self._counts: dict[_Key, int] = {}
        self._names: dict[tuple[str, Resource, Access], int] = {}
        self._recording: dict[AclAuthorizer, Recording] = {}

    def recording(self, authorizer: AclAuthorizer) -> AclAuthorizer:
        """Wrap a token's permissions in an authorizer for ACL `warn` mode.

        The authorizer records every permission check here, and enforces only permissions on the `acl` resource.
        """
        found = self._recording.get(authorizer)
        if found is None:
            if len(self._recording) >= NOTES_MAX:
                self._recording.clear()
            found = self._recording[authorizer] = Recording(authorizer, self)
        return found

    def note(
        self, accessor: str, resource: Resource, access: Access, name: str, *, is_prefix: bool, refused: bool
    ) -> None:
        """Count one use of a permission by the token with this accessor ID.

        After 500 different names for one token, resource type and access level, further names are counted together
        under a prefix: that of a key's top-level folder, for 500 folders, and otherwise the empty one. After 5000
        records in total, uses that would need a new record are dropped.
        """
        if self._is_probe() or (refused and resource == "acl"):
            return
        self.changes += 1
        key = (accessor, resource, access, name, is_prefix, refused)
        count = self._counts.get(key)
        if count is None:
            group = (accessor, resource, access)
            names = self._names.get(group, 0)
            if names >= NAMES_MAX:
                key = (accessor, resource, access, top_folder(resource, name), True, refused)
                if names >= 2 * NAMES_MAX and key not in self._counts:
                    key = (accessor, resource, access, "", True, refused)
            if len(self._counts) >= NOTES_MAX:
                return
            count = self._counts.get(key, 0)
            self._names[group] = names + (not count)
        self._counts[key] = count + 1

    def notes(self) -> tuple[UsageRecord, ...]:
        """Return the recorded permission uses, sorted by accessor ID, resource type, access level and name."""
        return tuple(UsageRecord(*key, count) for key, count in sorted(self._counts.items()))


def merge_records(notes: Iterable[UsageRecord]) -> tuple[UsageRecord, ...]:
    """Merge the permission usage records of several agents, adding up the counts of identical permissions."""
    counts: dict[_Key, int] = {}
    for note in notes:
        key = (note.accessor, note.resource, note.access, note.name, note.is_prefix, note.refused)
        counts[key] = counts.get(key, 0) + note.count
    return tuple(UsageRecord(*key, count) for key, count in sorted(counts.items()))


def with_current_rules(note: UsageRecord, authorizer: AclAuthorizer) -> UsageRecord:
    """Return a record that is no longer `refused` if its token has gained the permission since."""
    if not note.is_prefix:
        is_allowed = authorizer.allows(note.resource, note.access, note.name)
    elif note.access == "write":
        is_allowed = authorizer.allows_tree(note.name, note.resource)
    else:
        is_read = (note.resource, note.access) == ("key", "read") and authorizer.reads_tree(note.name)
        is_allowed = is_read or authorizer.allows_all(note.resource, note.access)
    return msgspec.structs.replace(note, refused=False) if is_allowed else note


class Recording(AclAuthorizer):
    """The authorizer for ACL `warn` mode: it records each permission check, and allows all but access to `acl`.

    Access to the `acl` resource is allowed only if the token's rules grant it.
    """

    __slots__ = ("_real", "_usage")

    def __init__(self, real: AclAuthorizer, usage: Usage | None) -> None:
        super().__init__((), accessor=real.accessor, default="allow")
        self._real = real
        self._usage = usage

    @property
    def actual(self) -> AclAuthorizer:
        """The permissions that the token's rules really grant. Checks against them are not recorded."""
        return self._real

    @property
    def unrecorded(self) -> AclAuthorizer:
        return Recording(self._real, None)

    def allows(self, resource: Resource, access: Access, name: str = "") -> bool:
        """Record the permission check and return True. For the `acl` resource, return the token's real permission."""
        allowed = self._real.allows(resource, access, name)
        return self._record_use(resource, access, name, allowed=allowed) and (allowed or resource != "acl")

    def allows_tree(self, key_prefix: str, resource: Resource = "key") -> bool:
        """Record that the caller needs write permission on the whole prefix, and return True."""
        allowed = self._real.allows_tree(key_prefix, resource)
        return self._record_use(resource, "write", key_prefix, is_prefix=True, allowed=allowed)

    def allows_all(self, resource: Resource, access: Access) -> bool:
        """Record that the caller needs `access` to all resources of this type, and return True."""
        return self._record_use(resource, access, "", is_prefix=True, allowed=self._real.allows_all(resource, access))

    def allows_any(self, resource: Resource, access: Access) -> bool:
        """Record that the caller needs `access` to the resource type, and return True."""
        return self._record_use(resource, access, "", is_prefix=True, allowed=self._real.allows_any(resource, access))

    def _record_use(
        self, resource: Resource, access: Access, name: str, *, allowed: bool, is_prefix: bool = False
    ) -> bool:
        if resource in WITHOUT_NAMES:
            name, is_prefix = "", False
        accessor = self.accessor or ANONYMOUS_ACCESSOR
        if self._usage is not None:
            self._usage.note(accessor, resource, access, name, is_prefix=is_prefix, refused=not allowed)
        return True
