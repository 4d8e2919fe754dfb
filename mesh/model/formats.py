"""Format levels: the versions of the Raft log and its snapshots.

A server of `PREVIOUS` would reject an unknown command and permanently drop an unknown field. So each server advertises
its level in gossip, and the leader writes the lowest level of all servers to the log, before anything else. A command
that needs a higher level is rejected. Each entry replays under the level that was in effect when it was written.
"""

from collections.abc import Mapping
from enum import IntEnum
from functools import cache
from typing import Final

import msgspec
from msgspec import inspect

from mesh.model.command import Command


class Level(IntEnum):
    """The format levels at which the state's behaviour changes. Logs store the numbers: never edit a released one.

    A change in how entries are validated or applied needs a level above `PREVIOUS.formats`, and takes effect only if
    `store.formats >= Level.NAME`. Stricter validation belongs in the API, before the log, and needs none.
    """

    ORDERED_INTENTIONS = 7
    INTENTION_JWTS = 19  # JWT requirements on an entry and on its permissions
    INTENTION_RENAMES = 31  # IntentionUpsert renames the intention with the same ID
    LINKED_VIRTUAL_IPS = 39  # the services of terminating gateways have virtual IPs
    ENTRY_OWNERS = 40  # only its owner changes an entry that has one
    PEER_INTENTIONS = 42
    RESTORE_IDS = 65  # a restore keeps the replicated ACLs and revives no removed datacenter
    RESTORE_KEEPS_NODES = 66
    RESTORE_KEEPS_CREDENTIALS = 71
    HOST_TOKENS = 84  # the hosts of a backup below this level have no tokens
    SHARED_INTENTIONS = 98  # single intentions and an owner's entry can share a destination
    WITHDRAWN_PAIRS = 123
    RESTORE_KEEPS_WITHDRAWALS = 124  # a restore restarts no learning and revives no user
    LABEL_CALLERS = 130  # EntriesApply keeps the intentions of labels
    WITHDRAWN_LABELS = 136  # a withdrawal outlasts a restore, and the host that had the label
    AUTOMATIC_INTENTIONS_YIELD = 137  # to the primary's restrictions; a secondary's labels have their own
    ONE_SET_OF_DEFAULTS = 138  # the built-in defaults are stored, a restore migrates rows, and checks have causes
    NO_OLD_FORMS = 139  # no cause is read from a check's output, and a resource has one spec
    EXACT_RESTORES = 140  # a restore replaces rules and keys, and keeps only what is not a rule
    ADMISSION_LIST = 141  # one list of entries decides which hosts join


LEVEL: Final = max(Level).value
"""The format level of this version."""

# The changes to the schema since `PREVIOUS`, each with its level. "Struct" is a new command or snapshot section,
# "Struct.field" a new field, and "Struct.field=value" a new value of a Literal. The next release empties the table.
ADDITIONS: Final[Mapping[str, Level]] = {
    "DeletionRows": Level.EXACT_RESTORES,
    "IntentionDelete.removes_user": Level.EXACT_RESTORES,
    "RestoreChunk.is_exact": Level.EXACT_RESTORES,
    "AclOwner.adopted": Level.EXACT_RESTORES,
    "AdmissionRows": Level.ADMISSION_LIST,
    "AdmissionsChange": Level.ADMISSION_LIST,
}


def level_of(command: Command) -> int:
    """Return the format level that all servers need to apply the command, or 0 if `PREVIOUS` supports it."""
    return max(ADDITIONS.get(type(command).__name__, 0), _level_within(command))


class _Field(msgspec.Struct, frozen=True):
    """A field of a Raft command that `PREVIOUS` may not support.

    `level` is the format level that added the field, or 0 if `PREVIOUS` has it. `values` maps each value that was
    added later to its format level. A field is also tracked if it contains a struct with such fields.
    """

    name: str
    default: object
    level: int
    values: Mapping[object, int]


def _level_within(value: object) -> int:
    if isinstance(value, tuple | list):
        return max(map(_level_within, value), default=0)
    if isinstance(value, dict):
        return max(map(_level_within, value.values()), default=0)
    level = 0
    for field in _new_fields().get(type(value), ()):
        content = getattr(value, field.name)
        if content != field.default:  # dropping a default value loses nothing
            level = max(level, field.level, _level_within(content))
            level = max(level, field.values.get(content, 0)) if field.values else level
    return level


@cache
def _new_fields() -> dict[type, tuple[_Field, ...]]:
    """Return, for each struct type that Raft commands use, the fields that `PREVIOUS` may not support."""
    table: dict[type, tuple[_Field, ...]] = {}

    def may_hold_new(found: inspect.Type) -> bool:
        match found:
            case inspect.StructType(cls=cls, fields=fields):
                if cls not in table:
                    described = [(_describe_field(cls, field), may_hold_new(field.type)) for field in fields]
                    table[cls] = tuple(one for one, holds_new in described if holds_new or one.level or one.values)
                return bool(table[cls])
            case inspect.UnionType(types=types) | inspect.TupleType(item_types=types):
                return max(map(may_hold_new, types), default=False)  # unlike any(), visits every type
            case inspect.VarTupleType(item_type=item) | inspect.DictType(value_type=item):
                return may_hold_new(item)
            case _:
                return False

    if any("." in addition for addition in ADDITIONS):  # inspecting the types takes 30 ms
        may_hold_new(inspect.type_info(Command))
    return table


def _describe_field(cls: type, field: inspect.Field) -> _Field:
    name = f"{cls.__name__}.{field.name}"
    default = field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
    values = {value: level for value in _choices(field.type) if (level := ADDITIONS.get(f"{name}={value}"))}
    return _Field(field.name, default, ADDITIONS.get(name, 0), values)


def _choices(found: inspect.Type) -> tuple[object, ...]:
    match found:
        case inspect.LiteralType(values=values):
            return tuple(values)
        case inspect.UnionType(types=types):
            return tuple(value for item in types for value in _choices(item))
        case _:
            return ()
