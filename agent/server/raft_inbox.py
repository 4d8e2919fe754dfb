"""The checks on the sender of a Raft message, before the message reaches Raft."""

import logging

from agent.cluster.gossip.servers import ServerList
from agent.server.raft.driver import RaftDriver
from mesh.errors import ProtocolError

_LOG = logging.getLogger("mesh.server")


class RaftInbox:
    """The entry point for Raft messages from other servers."""

    def __init__(self, raft: RaftDriver, servers: ServerList, *, is_replica: bool) -> None:
        self._raft = raft
        self._servers = servers
        self._is_replica = is_replica
        self._ignored_id = ""

    def receive(self, sender_id: str, data: bytes) -> None:
        """Pass a message to Raft. Raises ProtocolError if it is invalid or the sender is not a server of this cluster.

        A read replica drops the messages of servers that do not support replicas. Such a leader promotes every healthy
        non-voter, and a replica that never responds is never healthy. A replica that has not been demoted yet accepts
        all messages, because the quorum may depend on it.
        """
        sender = self._servers.get(sender_id)
        # A server that joined while this one was down may be the leader. Gossip will know it by a later retry.
        if sender is None and not self._raft.may_know(sender_id):
            raise ProtocolError(
                f"rejected Raft messages from {sender_id[:64]!r}, which is not a server of this cluster"
            )
        if not self._is_replica or (sender is not None and sender.supports_replicas) or self._raft.is_voter():
            self._raft.receive_message(sender_id, data)
        elif sender is not None and sender_id != self._ignored_id:
            self._ignored_id = sender_id
            _LOG.error(
                "this read replica does not replicate from server %s, whose older version of Mesh would promote it to "
                "a voter: upgrade all servers",
                sender.name,
            )
