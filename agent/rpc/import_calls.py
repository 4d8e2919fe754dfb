"""The RPC calls with which the leader imports services from other datacenters, and removes a datacenter."""

from agent.rpc.call import LeaderCall


class WantImportsCall(LeaderCall[None], frozen=True, tag="want_imports"):
    """A report of the remote services that a server's agents watch, each as a datacenter and a case-folded name."""

    services: tuple[tuple[str, str], ...]


class RemoveDatacenterCall(LeaderCall[bool], frozen=True, tag="remove_datacenter"):
    """An operator's request to remove another datacenter. The result is false if it was unknown."""

    datacenter: str
