"""The check that keeps a returning host's former primary out of service until its agent has synced.

When a failed agent is alive again in gossip, the catalog still has the tags and the results from before its failure.
Another instance may have taken over the role since. Before the leader lets `serfHealth` pass, it therefore adds a
critical check to each instance with a role (`mesh.model.tag_roles`). The agent removes that check once the instance's
own checks have run, and the catalog has their results.

The check is in the catalog, so it also holds for DNS, Envoy and the health API. It is a separate one, because a
failure of the instance's own checks would invalidate the sessions that depend on them.
"""

from collections.abc import Iterable

from mesh.model.catalog import Service
from mesh.model.check import UNCONFIRMED_ROLE_PREFIX, Check
from mesh.model.tag_roles import is_sole_role


def has_sole_role(service: Service) -> bool:
    return any(map(is_sole_role, service.tags))


def unconfirmed_role_checks(node: str, services: Iterable[Service]) -> list[Check]:
    """Return the checks to add to the services of a node that returns."""
    output = "Its agent had failed, and has not reported this instance's health and tags since"
    return [
        Check(node, UNCONFIRMED_ROLE_PREFIX + service_id, "Unconfirmed Role", output=output, service_id=service_id)
        for service_id in (service.service_id for service in services if has_sole_role(service))
    ]
