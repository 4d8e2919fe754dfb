"""A Raft server as a synchronous state machine: messages, proposals and time go in, and a `Ready` comes out.

The driver's contract follows etcd/raft. `take_ready` returns messages to send now, entries to apply, and at most one
`Write`. Persist the write, then call `advance`; messages that depend on it come with the next `Ready`. So responses
never acknowledge unwritten data, the leader replicates while it writes, and changes during a write are batched. Apply
`Ready.committed` before the next `take_ready`. There are no ticks: call `handle_timer` at `next_deadline`.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from random import Random

from mesh.errors import Code, LimitExceeded, NotLeader, ProtocolError, Refused
from mesh.raft.compaction import Compactor
from mesh.raft.config import RaftConfig
from mesh.raft.disk_watch import DiskWatch
from mesh.raft.election import Election
from mesh.raft.installation import Installation
from mesh.raft.log import RaftLog
from mesh.raft.membership import check_change
from mesh.raft.messages import (
    WITHHELD,
    AppendRequest,
    AppendResponse,
    Configuration,
    Entry,
    EntryKind,
    HardState,
    HeartbeatRequest,
    HeartbeatResponse,
    Message,
    SnapshotChunk,
    SnapshotMeta,
    SnapshotResponse,
    TimeoutNow,
    VoteRequest,
    VoteResponse,
    check_configuration,
    encode_configuration,
)
from mesh.raft.outbox import Outbox
from mesh.raft.progress import Progress
from mesh.raft.ready import Compaction, LeadershipChanged, Ready, Role, Write
from mesh.raft.replication import ChunkWanted, Leader, ReadReady

TERM_JUMP_MAX = 1 << 20
"""The most that the term of an unknown server may be ahead. There is no limit for members."""


class Peer:
    """A Raft server without I/O. Call `take_ready` after each input. Times are monotonic seconds."""

    def __init__(
        self,
        *,
        node_id: str,
        config: RaftConfig,
        rng: Random,
        now: float,
        hard_state: HardState | None = None,
        snapshot: SnapshotMeta | None = None,
        entries: Iterable[Entry] = (),
    ) -> None:
        """Load the stored state. Entries after the snapshot count as uncommitted until a leader confirms them."""
        self.node_id = node_id
        self.config = config
        self.log = RaftLog(snapshot, entries)
        if hard_state is None or (hard_state.term == 0 and self.log.last_index == 0):
            hard_state = HardState(0, WITHHELD)
        self.term, self.vote = hard_state.term, hard_state.vote
        self._life = rng.getrandbits(48) | 1 if self.vote == WITHHELD else 0
        self.role = Role.FOLLOWER
        self.leader_id: str | None = None
        self._leader: Leader | None = None
        self._election = Election(config, rng, now)
        self._outbox = Outbox(self.log, hard_state)
        self.disk = DiskWatch(config)
        self._installation = Installation()
        self._compactor = Compactor(self.log, config)
        self._leadership: list[LeadershipChanged] = []
        self._announced = LeadershipChanged(is_leader=False, leader_id=None, term=self.term)
        self._reads_ready: list[ReadReady] = []
        self._reads_failed: list[int] = []
        self._next_read_id = 1
        is_alone = self.log.configuration.voter_ids == (node_id,)
        if self.term > 0 and not is_alone:
            # This server may have acknowledged a heartbeat just before it restarted. It must not vote for another
            # candidate while that leader still serves reads under the resulting lease.
            self._election.shield(now)
        if is_alone:
            self._election.deadline = now  # the only voter need not wait

    # -- driver interface

    @property
    def has_state(self) -> bool:
        """True if this server has ever been part of a cluster."""
        return self.term > 0 or self.log.last_index > 0

    @property
    def is_leader(self) -> bool:
        return self._leader is not None

    @property
    def progress(self) -> dict[str, Progress]:
        """The replication progress of each follower by ID. Empty unless this server is the leader."""
        return self._leader.progress if self._leader is not None else {}

    @property
    def contact_s(self) -> float:
        """The time of the last message from a leader, or minus infinity if there was none."""
        return self._election.contact_s

    @property
    def is_ready_for_changes(self) -> bool:
        """True if this server is the leader and has committed an entry in its term, as membership changes require."""
        return self._leader is not None and self.log.commit >= self._leader.term_start_index

    def lease_valid(self, now: float) -> bool:
        """Return True if this leader can serve reads from its applied state without contacting a quorum.

        The leader has then applied everything that earlier leaders committed, and no other leader can exist yet.
        """
        leader = self._leader
        return leader is not None and leader.lease_valid(now) and self.log.applied >= leader.term_start_index

    def bootstrap(self, configuration: Configuration, *, campaign_at: float | None = None) -> bool:
        """Start a new cluster with these voters. Return False, changing nothing, if this server already has state.

        All servers that bootstrap must get the same voters. Other servers join with an empty log.
        `campaign_at` is the time of the first election, which by default waits for the election timer.
        """
        if self.has_state:
            return False
        check_configuration(configuration)
        self.term, self.vote = 1, None
        self.log.append(Entry(1, 1, EntryKind.CONFIGURATION, encode_configuration(configuration)))
        if campaign_at is not None or configuration.voter_ids == (self.node_id,):
            self._election.deadline = -math.inf if campaign_at is None else campaign_at
        return True

    def propose(self, data: bytes, now: float, *, kind: EntryKind = EntryKind.COMMAND) -> int:
        """Append a command to the log and return its index. It succeeded if that index is applied in the same term.

        Raise NotLeader on a follower, and LimitExceeded if the command or the uncommitted log is too large.
        """
        leader = self._proposing_leader()
        if leader.is_first and kind is EntryKind.COMMAND and self.log.commit < leader.term_start_index:
            raise NotLeader(None)  # keep the log blank, so that the first election can be repeated after a crash
        if len(data) > self.config.entry_bytes_max:
            raise LimitExceeded(f"the log entry has {len(data)} bytes; the limit is {self.config.entry_bytes_max}")
        if leader.uncommitted_bytes + len(data) > self.config.uncommitted_bytes_max:
            raise LimitExceeded(
                f"{leader.uncommitted_bytes} bytes of writes await a quorum; try again when the servers catch up"
            )
        return self._append(leader, kind, data, now)

    def propose_configuration(self, configuration: Configuration, now: float) -> int:
        """Append a configuration, which takes effect immediately, and return its index. Only the leader can do this.

        Raise Refused if the last change is uncommitted, if this leader has committed nothing in its term (which could
        allow two disjoint majorities: raft-dev, July 2015), if more than one voter would change, if a new voter is not
        yet a learner, or if a removal would leave no reachable majority.
        """
        leader = self._proposing_leader()
        if self.log.configuration_index > self.log.commit:
            raise Refused("the last membership change is not committed yet; try again later")
        if self.log.commit < leader.term_start_index:
            raise Refused("this leader has not committed an entry of its term yet; try again later")
        check_change(leader, self.log.configuration, configuration, now)
        index = self._append(leader, EntryKind.CONFIGURATION, encode_configuration(configuration), now)
        leader.sync_peers(now)
        return index

    def request_read(self) -> int:
        """Start a linearizable read (dissertation 6.4) and return its ID. Raise NotLeader on a follower.

        The ID later appears in `Ready.reads` or `Ready.reads_failed`.
        """
        if self._leader is None:
            raise NotLeader(self.leader_id)
        read_id = self._next_read_id
        self._next_read_id += 1
        self._leader.request_read(read_id)
        return read_id

    def transfer_leadership(self, target: str | None, now: float) -> str:
        """Start transferring leadership to `target` (None: the most up-to-date voter). Return the chosen voter's ID.

        Raise NotLeader on a follower, and Refused if no voter is eligible. During the transfer, proposals fail.
        """
        leader = self._proposing_leader()
        chosen = target if target is not None else leader.best_successor(now)
        if chosen is None or chosen == self.node_id or chosen not in self.log.configuration.voter_ids:
            raise Refused(
                f"cannot transfer leadership: no other voter is eligible (requested: {target})",
                code=Code.NO_OTHER_VOTER,
            )
        leader.start_transfer(chosen, now)
        return chosen

    def _proposing_leader(self) -> Leader:
        if self._leader is None:
            raise NotLeader(self.leader_id)
        if self._leader.transfer_target is not None:
            raise NotLeader(None)
        return self._leader

    def _append(self, leader: Leader, kind: EntryKind, data: bytes, now: float) -> int:
        entry = Entry(self.log.last_index + 1, self.term, kind, data)
        self.log.append(entry)
        leader.uncommitted_bytes += len(data)
        return entry.index

    # -- time

    def next_deadline(self, now: float) -> float:
        """Return the time of the next `handle_timer` call, or infinity if only a message can change the state."""
        if self._leader is not None:
            return self._leader.next_deadline(now)
        return self._election.deadline if self._may_stand() else math.inf

    def handle_timer(self, now: float) -> None:
        """Run due timers: a follower starts an election, and a leader without a quorum or a disk steps down."""
        leader = self._leader
        if leader is not None:
            leader.note_time(now)
            if now >= leader.quorum_deadline(now):
                self._become_follower(self.term, None, now)
            elif self.disk.blocks_quorum(self.log, leader.progress, now):
                self._hand_over(leader, now)
            return
        if now >= self._election.deadline and self._may_stand():
            if self.disk.hangs(now) and len(self.log.configuration.voters) > 1:
                self._election.rearm(now)  # it could not store its own vote, and others might defer to it
            elif self.log.configuration.voter_ids == (self.node_id,):
                self._campaign(now, is_transfer=False)
            elif not self._election.overslept(now):
                self._ask_around(now)

    def _may_stand(self) -> bool:
        if self._installation.is_complete:
            return False
        # A server that removed itself may hold the only copy of that entry, so it must campaign (dissertation 4.2.2).
        return any(self.node_id in one.voter_ids for one in self.log.configurations_in_force)

    # -- elections

    def _ask_around(self, now: float) -> None:
        self._set_role(Role.PRE_CANDIDATE, None)
        self._election.start(now)
        self._election.record(self.node_id, granted=True, reserved=self.vote == WITHHELD)
        request = VoteRequest(self.term + 1, self.log.last_index, self.log.last_term, pre=True, transfer=False)
        for server in self._electorate():
            self._outbox.send(server, request)

    def _campaign(self, now: float, *, is_transfer: bool) -> None:
        self.term += 1
        if self.vote != WITHHELD:
            self.vote = self.node_id
        self._set_role(Role.CANDIDATE, None)
        self._election.start(now)
        # Send the requests and count the own vote only once it is durable, so that a crash cannot cause a second vote.
        request = VoteRequest(self.term, self.log.last_index, self.log.last_term, pre=False, transfer=is_transfer)
        for server in self._electorate():
            self._outbox.send_after_write(server, request)

    def _electorate(self) -> list[str]:
        """Return the IDs of the servers to ask for votes: all others, even learners (see `mesh.raft.readmission`)."""
        return sorted(self.log.servers_in_force - {self.node_id})

    def _count_votes(self, now: float) -> None:
        outcome = self._election.outcome(self.log.configurations_in_force, is_blank=self.log.is_blank)
        if outcome == "pending":
            return
        if outcome == "lost":
            self._set_role(Role.FOLLOWER, None)  # the election timer keeps running
        elif self.role is Role.PRE_CANDIDATE:
            self._campaign(now, is_transfer=False)
        else:
            self._become_leader(now, is_first=outcome == "unanimous" and self.log.is_blank)

    def _become_leader(self, now: float, *, is_first: bool) -> None:
        leader = Leader(
            node_id=self.node_id, term=self.term, log=self.log, config=self.config, is_first=is_first, now=now
        )
        leader.uncommitted_bytes = self.log.bytes_after(self.log.commit)
        self.vote = self.node_id
        self._leader = leader
        self._set_role(Role.LEADER, self.node_id)
        self._append(leader, EntryKind.NOOP, b"", now)

    def _become_follower(self, term: int, leader_id: str | None, now: float) -> None:
        if term > self.term:
            self.term, self.vote = term, WITHHELD if self.vote == WITHHELD else None
        if self._leader is not None:
            self._reads_ready.extend(self._leader.reads_ready)
            self._reads_failed.extend(self._leader.pending_reads)
            self._leader = None
            self._election.rearm(now)
        self._set_role(Role.FOLLOWER, leader_id)

    def _set_role(self, role: Role, leader_id: str | None) -> None:
        self.role, self.leader_id = role, leader_id
        changed = LeadershipChanged(role is Role.LEADER, leader_id, self.term)
        known = self._announced
        if (changed.is_leader, leader_id) != (known.is_leader, known.leader_id) or (leader_id and changed != known):
            self._announced = changed
            self._leadership.append(changed)
        if role is not Role.LEADER:
            self._leader = None

    # -- messages

    def receive_message(self, sender_id: str, message: Message, now: float) -> bool:
        """Process a message from an authenticated server. Return False if there is no need to call `take_ready`.

        The result saves waking the driver for every heartbeat response, which would be most of an idle leader's work.
        Raise ProtocolError, without changing state, if the message violates Raft; the caller must drop the connection.
        """
        match message:
            case VoteRequest():
                self._receive_vote_request(sender_id, message, now)
            case AppendRequest() | HeartbeatRequest() | SnapshotChunk():
                self._receive_from_leader(sender_id, message, now)
            case TimeoutNow():
                # Only the leader of this term may request a campaign, and only a voter may start one.
                if message.term == self.term and sender_id == self.leader_id != self.node_id and self._may_stand():
                    self._campaign(now, is_transfer=True)
            case VoteResponse() | AppendResponse() | HeartbeatResponse() | SnapshotResponse():
                return self._receive_response(sender_id, message, now)
        return True

    def _receive_vote_request(self, sender_id: str, request: VoteRequest, now: float) -> None:
        if request.term < self.term:
            self._answer_vote(sender_id, request, granted=False)
            return
        is_known = not self.has_state or sender_id in self.log.configuration.server_ids
        if not (request.transfer and is_known) and self._shields(now):
            # A partitioned or removed server must not depose the leader or raise our term. This holds even if our term
            # has since passed the leader's, because the lease that we acknowledged may still be valid.
            if request.pre or request.term == self.term:
                self._answer_vote(sender_id, request, granted=False)
            return
        is_up_to_date = (request.last_term, request.last_index) >= (self.log.last_term, self.log.last_index)
        may_vote = self.vote == sender_id or (self.vote in (None, WITHHELD) and self.leader_id is None)
        if request.pre:
            granted = is_up_to_date and (request.term > self.term or may_vote)
            if granted and self.role is Role.PRE_CANDIDATE and self._defers_to(sender_id, request):
                self._set_role(Role.FOLLOWER, None)
            self._answer_vote(sender_id, request, granted=granted)
            return
        if request.term > self.term:
            if not is_known and (not is_up_to_date or request.term - self.term > TERM_JUMP_MAX):
                return  # a voter that we do not know yet would have an up-to-date log
            self._become_follower(request.term, None, now)
            may_vote = True
        granted = is_up_to_date and may_vote
        if granted:
            if self.vote != WITHHELD:
                self.vote = sender_id
            self._set_role(Role.FOLLOWER, None)  # this server may have been a pre-candidate
            self._election.rearm(now)
        self._answer_vote(sender_id, request, granted=granted)

    def _defers_to(self, sender_id: str, request: VoteRequest) -> bool:
        # Only one of two simultaneous pre-candidates continues. Otherwise both would vote for themselves and tie.
        theirs = (request.last_term, request.last_index, sender_id)
        return theirs > (self.log.last_term, self.log.last_index, self.node_id)

    def _shields(self, now: float) -> bool:
        if self._leader is not None:
            return now < self._leader.quorum_deadline(now)
        return self._election.shields(now)

    def _answer_vote(self, sender_id: str, request: VoteRequest, *, granted: bool) -> None:
        term = request.term if granted else self.term
        response = VoteResponse(term, request.pre, granted, self.vote == WITHHELD)
        if request.pre:
            self._outbox.send(sender_id, response)  # a pre-vote is not binding, so it need not be durable
        else:
            self._outbox.send_after_write(sender_id, response)

    def _receive_response(
        self,
        sender_id: str,
        response: VoteResponse | AppendResponse | HeartbeatResponse | SnapshotResponse,
        now: float,
    ) -> bool:
        if sender_id not in self.log.configuration.server_ids and sender_id not in self.log.servers_in_force:
            return False
        if isinstance(response, VoteResponse) and response.pre and response.granted:
            if self.role is Role.PRE_CANDIDATE and response.term == self.term + 1:
                self._election.record(sender_id, granted=True, reserved=response.reserved)
                self._count_votes(now)
            return True
        if response.term > self.term:
            self._become_follower(response.term, None, now)
            return True
        if isinstance(response, VoteResponse):
            wanted = Role.PRE_CANDIDATE if response.pre else Role.CANDIDATE
            if self.role is wanted and (response.pre or response.term == self.term):
                self._election.record(
                    sender_id, granted=response.granted, reserved=response.granted and response.reserved
                )
                if not response.granted:
                    self._election.refused(now)
                self._count_votes(now)
            return True
        leader = self._leader
        if leader is None or response.term < self.term or sender_id not in leader.progress:
            return False
        match response:
            case AppendResponse():
                leader.receive_append_response(sender_id, response, now)
                self._advance_commit(leader, now)
            case HeartbeatResponse():
                if not leader.receive_heartbeat_response(sender_id, response, now):
                    return False
                self._advance_commit(leader, now)  # the follower may now count towards the quorum
            case SnapshotResponse():
                leader.receive_snapshot_response(sender_id, response, now)
        return True

    def _advance_commit(self, leader: Leader, now: float) -> None:
        if not leader.advance_commit(now):
            return
        voters = self.log.configuration.voter_ids
        if self.node_id not in voters and self.log.commit >= self.log.configuration_index:
            self._hand_over(leader, now)  # this leader's own removal is committed (dissertation 4.2.2)

    def _hand_over(self, leader: Leader, now: float) -> None:
        """Step down, and ask the best voter to campaign immediately."""
        successor = leader.best_successor(now)
        if successor is not None:
            self._outbox.send(successor, TimeoutNow(self.term))
        self._become_follower(self.term, None, now)

    # -- following

    def _receive_from_leader(
        self, sender_id: str, message: AppendRequest | HeartbeatRequest | SnapshotChunk, now: float
    ) -> None:
        if message.term < self.term:
            # The sender is a stale leader, or our term rose in a failed campaign. Tell it the current term.
            self._outbox.send_after_write(sender_id, HeartbeatResponse(self.term, 0))
            return
        if message.term == 0:
            raise ProtocolError(f"raft message from {sender_id} has the invalid term 0")
        if message.term > self.term and not self._trusts(sender_id, message.term, now):
            return
        if message.term == self.term and self.leader_id not in (None, sender_id):
            raise ProtocolError(f"raft: {sender_id} claims to lead term {self.term}, but {self.leader_id} does")
        if message.term > self.term or self.role is not Role.FOLLOWER or self.leader_id != sender_id:
            self._become_follower(message.term, sender_id, now)
        self._election.heard_leader(now)
        match message:
            case AppendRequest():
                self._receive_append(sender_id, message)
            case HeartbeatRequest():
                self.log.commit_to(message.commit)
                if self.vote == WITHHELD and message.readmitted == self._life:
                    self.vote = None
                    self._outbox.send_after_write(sender_id, HeartbeatResponse(self.term, message.round))
                    return
                answer = HeartbeatResponse(self.term, message.round, self._told_life)
                self._outbox.send_when_durable(sender_id, answer, term=self.term, index=0)
            case SnapshotChunk():
                self._receive_chunk(sender_id, message)

    def _trusts(self, sender_id: str, term: int, now: float) -> bool:
        # A server that joined while we were down can be leader without being in our configuration. But an unknown
        # server must not depose an active leader or raise our term without limit.
        if not self.has_state or sender_id in self.log.configuration.server_ids:
            return True
        return not self._shields(now) and term - self.term <= TERM_JUMP_MAX

    def _receive_append(self, leader_id: str, request: AppendRequest) -> None:
        if self._installation.is_complete:
            return
        here = self.log.term_at(request.prev_index)
        if here == request.prev_term:
            last = self.log.merge(request.entries) if request.entries else request.prev_index
            self.log.commit_to(min(request.commit, last))
            self._accept(leader_id, last)
        elif request.prev_index <= self.log.commit:
            if here is not None:
                raise ProtocolError(f"raft append has the wrong term for committed entry {request.prev_index}")
            self._accept(leader_id, self.log.commit)  # compacted, hence committed, so the leader has it too
        else:
            hint_index, hint_term = self.log.latest_match(request.prev_index, request.prev_term)
            answer = AppendResponse(
                self.term,
                accepted=False,
                index=request.prev_index,
                hint_index=hint_index,
                hint_term=hint_term,
                life=self._told_life,
            )
            self._outbox.send_when_durable(leader_id, answer, term=self.term, index=0)

    def _accept(self, leader_id: str, index: int) -> None:
        self._outbox.accept(leader_id, self.term, index, self._told_life)

    @property
    def _told_life(self) -> int:
        # As long as a restart would restore the withheld vote, this server must not count towards a quorum.
        return self._life if self._outbox.durable.vote == WITHHELD else 0

    def _receive_chunk(self, leader_id: str, chunk: SnapshotChunk) -> None:
        if self._installation.is_complete:
            return
        if chunk.index <= self.log.commit:
            self._accept(leader_id, self.log.commit)
            return
        if self.log.term_at(chunk.index) == chunk.snapshot_term:
            # The log already has this entry. Installing the snapshot would drop later, possibly acknowledged entries.
            self.log.commit_to(chunk.index)
            self._accept(leader_id, chunk.index)
            return
        offset = self._installation.take(chunk)
        if offset is not None:
            self._outbox.send_after_write(leader_id, SnapshotResponse(self.term, chunk.index, offset))

    # -- snapshots

    def provide_chunk(self, wanted: ChunkWanted, data: bytes, now: float, *, is_last: bool, snapshot_term: int) -> None:
        """Send `data`, which the caller read from the snapshot file, to the follower that `wanted` names."""
        if self._leader is None:
            return
        chunk = self._leader.chunk(wanted, data, now, is_last=is_last, snapshot_term=snapshot_term)
        if chunk is not None:
            self._outbox.send(wanted.peer_id, chunk)

    def chunk_unavailable(self, wanted: ChunkWanted, now: float) -> None:
        """Report that a requested snapshot no longer exists. The follower is sent the newest one instead."""
        if self._leader is not None:
            self._leader.restart_snapshot(wanted.peer_id, now)

    def snapshot_due(self, now: float) -> bool:
        """Return True if enough entries or bytes have been applied since the last snapshot to take a new one."""
        return self._compactor.is_due(now)

    def snapshot_meta(self) -> SnapshotMeta:
        """Return the index, term and configuration for a snapshot at the last applied entry, which must exist."""
        return self._compactor.meta()

    def compact(self, meta: SnapshotMeta, now: float) -> Compaction:
        """Drop old log entries after the snapshot `meta` was saved. Return which data can be deleted from disk."""
        oldest = self._leader.oldest_snapshot_in_flight(now) if self._leader is not None else None
        return self._compactor.compact(meta, now, oldest_in_flight=oldest)

    # -- output

    def take_ready(self, now: float, apply_max: int | None = None) -> Ready:
        """Return and clear the pending work: messages to send, up to `apply_max` entries to apply, and data to save."""
        leader = self._leader
        wanted: list[ChunkWanted] = []
        if leader is not None:
            for peer_id, message in leader.collect(now):
                self._outbox.send(peer_id, message)
            wanted = leader.chunks_wanted()
            self._reads_ready.extend(leader.reads_ready)
            leader.reads_ready.clear()
        write = self._outbox.take_write(HardState(self.term, self.vote), self._installation)
        if write is not None:
            self.disk.begin_write(now)
        messages = self._outbox.take_messages()
        leadership, self._leadership = self._leadership, []
        reads, self._reads_ready = self._reads_ready, []
        failed, self._reads_failed = self._reads_failed, []
        committed = self.log.take_committed(apply_max or self.config.apply_entries_max)
        return Ready(messages, write, committed, tuple(leadership), tuple(reads), tuple(failed), tuple(wanted))

    def advance(self, write: Write, now: float, *, installed: SnapshotMeta | None = None) -> None:
        """Report that `write` is on disk, which releases the messages that waited for it.

        If the write completed a snapshot, restore it first and pass its metadata as `installed` (None if corrupt).
        """
        self._outbox.end_write(write)
        self.disk.end_write()
        if write.completes_snapshot:
            self._finish_snapshot(write.chunks[-1], installed)
        if self.role is Role.CANDIDATE and self._outbox.durable == HardState(self.term, self.vote):
            self._election.record(self.node_id, granted=True, reserved=self.vote == WITHHELD)
            self._count_votes(now)
        if self._leader is not None:
            self._advance_commit(self._leader, now)

    def _finish_snapshot(self, chunk: SnapshotChunk, installed: SnapshotMeta | None) -> None:
        self._installation.end()
        if installed is not None:
            self.log.reset(installed)
        if self.leader_id is None or self.leader_id == self.node_id:
            return
        if installed is None:
            self._outbox.send(self.leader_id, SnapshotResponse(self.term, chunk.index, 0))
        else:
            self._accept(self.leader_id, installed.index)
