"""The cluster of a caller that an application has authenticated itself: this one, a datacenter or a peer."""

from collections.abc import Sequence

from agent.rpc.failures import is_unknown_to_server
from agent.state.backend import Backend
from mesh.ca.leaf import pem_to_der
from mesh.ca.svid import verify_chain
from mesh.errors import InvalidIdentity, MeshError
from mesh.model.peering import is_exported
from mesh.model.query import GetCaRoots, ListRemoteClusters, ReadOptions
from mesh.model.remotes import Origin, RemoteCluster
from mesh.names import SpiffeId


async def origin_of(
    backend: Backend, datacenter: str, identity: SpiffeId, target: str, pem: str, now_s: float
) -> Origin:
    """Return the cluster of the caller `identity`.

    Raise InvalidIdentity if the caller's cluster may not call the service `target`. `pem` is the caller's certificate
    chain, or empty.
    """
    own = (await backend.read(GetCaRoots(), ReadOptions())).value
    zone = identity.trust_domain, identity.datacenter
    is_own = zone == (own.trust_domain, datacenter)
    remotes = () if is_own and not pem else await _remote_clusters(backend)
    # A peer can have this cluster's trust domain, so only the pair identifies a cluster.
    claimed = [] if is_own else [one for one in remotes if (one.trust_domain, one.datacenter) == zone]
    remote = min(claimed, key=lambda one: bool(one.origin.peer), default=None)
    if remote is None and identity.trust_domain != own.trust_domain:
        raise InvalidIdentity(f"Identity from an external trust domain: {identity.trust_domain}")
    origin = Origin() if remote is None else remote.origin
    if remote is not None and origin.peer and not (remote.roots_pem and is_exported(remote.exported, target)):
        raise InvalidIdentity(f"The service {target} is not exported to the {origin}")
    if pem and remotes:  # an application that trusts several clusters' roots accepts any of them for any identity
        local = [one for root in own.roots for one in (root.root_cert_pem, *root.intermediate_certs_pem)]
        _require_issued(pem, local if remote is None else remote.roots_pem, now_s)
    return origin


async def _remote_clusters(backend: Backend) -> tuple[RemoteCluster, ...]:
    try:
        return (await backend.read(ListRemoteClusters(), ReadOptions())).value
    except MeshError as error:
        if is_unknown_to_server(error):
            return ()
        raise


def _require_issued(pem: str, roots_pem: Sequence[str], now_s: float) -> None:
    try:
        verify_chain(pem_to_der(pem), [der for root in roots_pem for der in pem_to_der(root)], now_s=now_s)
    except InvalidIdentity as error:
        raise InvalidIdentity(f"The certificate is not from the cluster that its SPIFFE ID names: {error}") from None
