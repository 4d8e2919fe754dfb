"""The RPC call with which a server asks its leader to import services from other datacenters."""

from agent.rpc.call import LeaderCall


class WantImportsCall(LeaderCall[None], frozen=True, tag="want_imports"):
    """A report of the remote services that a server's agents watch, each as a datacenter and a case-folded name."""

    services: tuple[tuple[str, str], ...]
