"""Findings of `mesh check` about Raft membership, scheduled backups and overload protection."""

from collections.abc import Iterator, Sequence
from datetime import datetime
from typing import Final

import msgspec

from agent.cluster.gossip.servers import SERVER_ROLE
from agent.diagnosis.checks.cluster import Health, Member, list_names
from agent.diagnosis.checks.expiry import format_span
from mesh.diagnosis import kinds
from mesh.diagnosis.declaration import Level
from mesh.diagnosis.finding import Finding
from mesh.diagnosis.objects import node_ref, node_refs

OVERDUE_S: Final = 600.0  # beyond two intervals; allows for a slow backup and for clock offsets
CALLERS_MAX: Final = 5  # per agent
_ALIVE: Final = 1


class ServerBackups(msgspec.Struct, rename="pascal", frozen=True, kw_only=True):
    """An item of /v1/operator/backups."""

    node: str
    leader: bool
    query_error: str
    path: str
    interval_seconds: float
    last_file: str
    last_success: datetime
    last_error_message: str
    recovery_key: str = ""
    has_copy_command: bool = False
    last_copied_file: str = ""
    last_copy: datetime | None = None
    copy_error_message: str = ""


class ThrottledRead(msgspec.Struct, rename="pascal", frozen=True):
    """A throttled caller in /v1/operator/overload."""

    accessor: str = msgspec.field(name="AccessorID")
    node: str
    address: str
    query: str
    count: int
    seconds_ago: float


class AgentOverload(msgspec.Struct, rename="pascal", frozen=True):
    """An item of /v1/operator/overload."""

    node: str
    query_error: str
    mode: str
    throttled: tuple[ThrottledRead, ...]


def check_raft_membership(health: Health, members: Sequence[Member]) -> Iterator[Finding]:
    """Report servers that are alive in gossip, but that the leader has not added to Raft."""
    alive = {one.name for one in members if one.status == _ALIVE and one.tags.get("role") == SERVER_ROLE}
    if missing := sorted(alive - {server.name for server in health.servers}):
        text = f"{list_names(missing)}: running as a server, but the leader has not added it to Raft"
        fix = f"search the leader's log for `not added`; if it gives no reason, restart the agent on {missing[0]}"
        yield Finding.of(kinds.SERVER_NOT_IN_RAFT, text, fix, *node_refs(missing))


def check_overload(agents: Sequence[AgentOverload]) -> Iterator[Finding]:
    """Name the callers and queries that overload protection throttled in the last five minutes."""
    for agent in agents:
        if agent.query_error:
            yield Finding.of(
                kinds.OVERLOAD_NOT_CHECKED,
                f"not checked on {agent.node}: {agent.query_error}",
                "",
                node_ref(agent.node),
                qualifier=agent.node,
            )
        action = "rejected" if agent.mode == "enforcing" else "would have rejected"
        for read in agent.throttled[:CALLERS_MAX]:
            token = f"token accessor {read.accessor}" if read.accessor else "no token"
            caller = f"{read.address or 'a caller'} at agent {read.node or 'unknown'} with {token}"
            text = (
                f"{agent.node} {action} {read.count} costly reads of {read.query} from {caller}, the latest "
                f"{read.seconds_ago:.0f} s ago"
            )
            fix = "make that caller read less: a blocking query (?index=), a narrower query, or a longer interval"
            yield Finding.of(
                kinds.READS_THROTTLED,
                text,
                fix,
                node_ref(agent.node),
                qualifier=f"{agent.node}: {read.query} from {caller}",
            )
    if not any(agent.throttled or agent.query_error for agent in agents):
        yield Finding.of(kinds.OVERLOAD_OK, "no caller was throttled in the last five minutes")


def check_recovery_key(servers: Sequence[ServerBackups]) -> Iterator[Finding]:
    """Check that scheduled backups are encrypted, and that an operator has stored their key."""
    state = next((one.recovery_key for one in servers if one.leader), "")
    if state == "unconfirmed":
        text = "backups cannot be restored without it, and nobody has confirmed that it is stored"
        fix = (
            "on a server, run `mesh snapshot key`, store the key outside the cluster, and run "
            "`mesh snapshot key -confirm`"
        )
        yield Finding.of(kinds.RECOVERY_KEY_UNCONFIRMED, text, fix)
    elif state == "none":
        text = "there is none, so backups are not encrypted, and a restore needs the gossip key of their time"
        yield Finding.of(kinds.NO_RECOVERY_KEY, text, "run `mesh snapshot key -create` on a server")


def check_backups(servers: Sequence[ServerBackups], now: datetime) -> Iterator[Finding]:
    """Check that scheduled backups succeed and would continue under another leader. Yield nothing if none are set."""
    scheduled = [one for one in servers if one.path]
    if not scheduled:
        return
    for server in scheduled:
        fix = f"check the free space and permissions of {server.path} on {server.node}"
        if server.last_error_message:
            text = f"scheduled backups fail on {server.node}: {server.last_error_message}"
            yield Finding.of(
                kinds.BACKUP_FAILED,
                text,
                fix,
                node_ref(server.node),
                level="failure" if server.leader else "warning",
                qualifier=server.node,
            )
        elif server.leader and not server.last_file:
            # This follows every election. A disk that hangs or is full causes an error instead.
            yield Finding.of(kinds.BACKUP_PENDING, f"{server.node} has not finished its first backup")
        elif server.leader:
            age_s = max(0.0, (now - server.last_success).total_seconds())
            text = f"the latest is {server.path}/{server.last_file} on {server.node}, {age_s / 60:.0f} min old"
            if age_s > 2 * server.interval_seconds + OVERDUE_S:
                yield Finding.of(kinds.BACKUP_OVERDUE, f"overdue: {text}", fix, node_ref(server.node))
            else:
                yield Finding.of(kinds.BACKUPS_OK, text)
    if unscheduled := [one for one in servers if not one.path and not one.query_error]:
        names = [one.node for one in unscheduled]
        text = f"not scheduled on {list_names(names)}: backups stop while such a server leads"
        fix = "remove the empty snapshot_agent.local_storage.path there, or set data_dir, and restart the agent"
        yield Finding.of(
            kinds.BACKUPS_UNSCHEDULED,
            text,
            fix,
            *node_refs(names),
            level="failure" if any(one.leader for one in unscheduled) else "warning",
        )
    for server in servers:
        if server.query_error:
            yield Finding.of(
                kinds.BACKUPS_NOT_CHECKED,
                f"not checked on {server.node}: {server.query_error}",
                "",
                node_ref(server.node),
                qualifier=server.node,
            )


def check_backup_copies(servers: Sequence[ServerBackups], now: datetime) -> Iterator[Finding]:
    """Report each copy command's last success, and the servers whose backups would be lost with their disks."""
    copying = [server for server in servers if server.has_copy_command]
    for server in copying:
        last = "no backup has been copied yet"
        if server.last_copy and server.last_copy.year > 1:
            last = f"the last success was {format_span(max(0.0, (now - server.last_copy).total_seconds()))} ago"
        if server.copy_error_message:
            fix = f"read the command's output after 'cannot copy' in the agent's log on {server.node}"
            if server.recovery_key == "none":
                fix = "run `mesh snapshot key -create` on a server"
            text = f"copying fails on {server.node}: {server.copy_error_message}; {last}"
            level: Level = "failure" if server.leader else "warning"
            yield Finding.of(
                kinds.BACKUP_COPY_FAILED, text, fix, node_ref(server.node), level=level, qualifier=server.node
            )
        elif server.leader and server.last_copied_file:
            yield Finding.of(kinds.BACKUP_COPIES_OK, f"{server.node} has copied {server.last_copied_file}; {last}")
        elif server.leader:
            yield Finding.of(kinds.BACKUP_COPY_PENDING, f"{server.node} has finished no copy since its start; {last}")
    if others := [server.node for server in servers if server.path and not server.has_copy_command]:
        text = f"Mesh does not copy the backups of {list_names(others)} to another machine"
        fix = "set snapshot_agent.copy.args there, and restart the agent"
        yield Finding.of(kinds.BACKUPS_NOT_COPIED, text, fix, *node_refs(others), level="warning" if copying else "ok")
