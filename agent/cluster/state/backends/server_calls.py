"""The interface for sending any RPC call to a datacenter's servers."""

from abc import ABC, abstractmethod
from typing import Protocol

from agent.cluster.state.backend import Backend
from agent.common.rpc.calls import Call, EdgesPollCall, EdgesRequest, RenewSessionCall, SignLeafCall, StatusCall
from mesh.model.security.acl import Registrants
from mesh.model.security.ca import IssuedLeaf
from mesh.model.session import Session


class Datacenter(Backend, Protocol):
    """An interface to one datacenter's servers: state reads and writes as in `Backend`, plus any other RPC call."""

    async def ask[QueryResultT](self, call: Call[QueryResultT]) -> QueryResultT:
        """Send an RPC call to the datacenter's servers and return its result.

        Raises the error that the server's handler raised, or NoLeader, Unreachable or OutcomeUnknown if the call could
        not be completed.
        """
        ...

    def on_behalf(self, token: str) -> Datacenter:
        """Return a backend whose calls are authorized and filtered with this ACL token."""
        ...

    def for_prepared(self, query_id: str) -> Datacenter:
        """Return a backend whose reads use the prepared query's ACL token, if the query has one."""
        ...

    def in_datacenter(self, name: str) -> Datacenter:
        """Return a backend for the named datacenter, which may be the local one."""
        ...


class RpcBackend(ABC):
    """A base class for backends that implements session renewal, CSR signing and status queries as RPC calls.

    Subclasses implement `ask`, which sends a call.
    """

    @abstractmethod
    async def ask[QueryResultT](self, call: Call[QueryResultT]) -> QueryResultT:
        """Send an RPC call to the datacenter's servers and return its result."""

    async def renew_session(self, session_id: str) -> Session | None:
        """Reset a session's TTL and return the session, or None if it no longer exists."""
        return await self.ask(RenewSessionCall(session_id))

    async def sign_leaf(
        self,
        csr_der: bytes,
        namespace: str = "",
        service_account: str = "",
        *,
        with_dns_names: bool = False,
        registrants: Registrants | None = None,
    ) -> IssuedLeaf:
        """Have the leader sign the CSR of a leaf certificate."""
        return await self.ask(
            SignLeafCall(csr_der, namespace, service_account, with_dns_names, registrants=registrants)
        )

    async def leader_address(self) -> str:
        """Return the leader's RPC address as `host:port`, or "" if there is no leader."""
        return (await self.ask(StatusCall())).leader

    async def datacenters(self) -> tuple[str, ...]:
        """Return the names of all known datacenters: the local one first, then the others by round-trip time."""
        return (await self.ask(StatusCall())).datacenters

    async def peer_addresses(self) -> tuple[str, ...]:
        """Return the sorted `host:port` addresses of the Raft voters."""
        return (await self.ask(StatusCall())).peers

    async def poll_edges(self, call: EdgesPollCall) -> EdgesRequest:
        """Long-poll the leader for its next request for this agent's traffic data, such as service graph edges."""
        return await self.ask(call)
