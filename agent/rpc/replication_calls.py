"""The RPC calls that replicate config entries from the primary datacenter, and that control their replication."""

from typing import ClassVar, Literal

import msgspec

from agent.rpc.call import LeaderCall
from mesh.model.intention import IntentionAction
from mesh.model.replication import Batch, Cursor, HiddenRestriction, Override, PlannedChange, ReplicationMode


class EntryBatchCall(LeaderCall[Batch], frozen=True, tag="entry_batch"):
    """A secondary's long poll for the changes after `cursor`. Without one, `digests` has those of its replicas."""

    wait_s: ClassVar[float] = 2.0  # short, so that the response also serves as a heartbeat

    cursor: Cursor | None = None
    digests: tuple[bytes, ...] = ()


class ReplicationReport(msgspec.Struct, frozen=True, kw_only=True):
    """The status of replication. `primary` is "" unless this is a secondary, and `problem` is "" while it works.

    `pause` is the reason why the replication of entries or of ACLs waits for an operator.
    """

    datacenter: str
    primary: str
    mode: ReplicationMode
    index: int = 0
    lag_s: float = 0.0
    succeeded_at_s: float = 0.0
    problem: str = ""
    entries: int = 0
    intention_default: IntentionAction | None = None
    primary_intention_default: IntentionAction | None = None
    overrides: tuple[Override, ...] = ()
    hidden: tuple[HiddenRestriction, ...] = ()
    changes: tuple[PlannedChange, ...] = ()
    pause: str = ""
    acl_changes: tuple[PlannedChange, ...] = ()


ReplicationAction = Literal["brief", "status", "preview", "enable", "disable", "preview-resume", "resume"]


class ReplicationCall(LeaderCall[ReplicationReport], frozen=True, tag="replication"):
    """An operator's request. `brief` reports only the primary and the mode, and `preview` what `enable` would do."""

    action: ReplicationAction
    drops_identical: bool = False  # `enable` also deletes the overrides that equal the primary's entries
