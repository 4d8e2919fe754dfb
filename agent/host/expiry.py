"""How long a host's certificates last without a server, for `mesh check`."""

from collections.abc import Iterable, Sequence
from typing import Final

from agent.host.host import Host
from mesh.ca.key_pairs import validities_s
from mesh.ca.leaf import OUTAGE_S, renewal_window_s
from mesh.model.ca import IssuedLeaf

RENEWAL_DELAY_S: Final = 600.0  # for retries, before a renewal counts as missed


def host_expiry(host: Host, now_s: float) -> dict[str, str]:
    """Return the `expiry` section of /v1/agent/self."""
    chains = {
        (str(ref), credential.chain_pem)
        for proxy in host.state.services()
        for ref, credential in host.credentials.of(proxy.service_id).items()
        if credential.chain_pem
    }
    public = ((end_s, name) for name, chain in chains for _, end_s in validities_s(chain))
    return expiry_statistics(host.leaves.held(), public, now_s)


def expiry_statistics(
    leaves: Sequence[tuple[str, IssuedLeaf]], public: Iterable[tuple[float, str]], now_s: float
) -> dict[str, str]:
    """Return the name and the remaining seconds of the first certificate to expire, for each kind that has any."""
    ends = {
        "service": [(leaf.valid_before_s, service) for service, leaf in leaves],
        "overdue": [
            (leaf.valid_before_s, service)
            for service, leaf in leaves
            if now_s > renewal_window_s(leaf, OUTAGE_S)[1] + RENEWAL_DELAY_S
        ],
        "public": list(public),
    }
    statistics: dict[str, str] = {}
    for kind, found in ends.items():
        if found:
            end_s, name = min(found)
            statistics |= {kind: name, f"{kind}_left_s": f"{end_s - now_s:.0f}"}
    return statistics
