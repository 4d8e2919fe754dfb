"""Tokens that may register instances only at certain addresses, such as the token of a pod with a sidecar.

Transparent callers send the calls for an instance's addresses to that instance. Without a limit, the owner of any
service could so take the calls for another pod, or for an address outside the mesh.

The holder of such a token also controls an agent, which may update its node's instances without any token. So the token
must mark each instance as a pod, and an agent alone can neither remove that mark nor add an address to a pod.
"""

from mesh.acl.authorizer import AclAuthorizer
from mesh.errors import PermissionDenied
from mesh.model.addresses.networks import canonical_address
from mesh.model.catalog import VIRTUAL_TAG, Service
from mesh.model.config.config_entry import ConfigEntry
from mesh.model.kubernetes_services import is_from_kubernetes
from mesh.model.linked_services import destination_of


def require_own_addresses(authorizer: AclAuthorizer, instance: Service) -> None:
    """Raise PermissionDenied if the caller's token has `Addresses`, and they do not cover the instance."""
    if not authorizer.addresses:
        return
    if not is_from_kubernetes(instance):
        raise _denial(authorizer, "an instance without the metadata external-source=kubernetes")
    if others := _addresses_of(instance).difference(authorizer.addresses):
        raise _denial(
            authorizer, f"the address {min(others)[:64]!r}" if all(others) else "an instance without an address"
        )


def require_no_destination(authorizer: AclAuthorizer, entry: ConfigEntry | None) -> None:
    """Raise PermissionDenied if the caller's token has `Addresses`, and a service-defaults entry claims any."""
    if authorizer.addresses and entry is not None and entry.kind == "service-defaults" and destination_of(entry):
        raise _denial(authorizer, "a Destination")


def moves_pod(instance: Service, old: Service) -> bool:
    """Return whether an update of a pod's instance adds an address or removes the mark, and so needs a token."""
    return is_from_kubernetes(old) and not (
        is_from_kubernetes(instance) and _addresses_of(instance) <= _addresses_of(old)
    )


def _addresses_of(instance: Service) -> set[str]:
    """Return the addresses that a registration chooses. An empty one stands for the address of the node."""
    tagged = (one.address for tag, one in instance.tagged_addresses.items() if tag != VIRTUAL_TAG)
    return {canonical_address(one) or one for one in (instance.address, *tagged)}


def _denial(authorizer: AclAuthorizer, subject: str) -> PermissionDenied:
    return PermissionDenied(
        f"Permission denied: token with AccessorID '{authorizer.accessor}' is limited to the addresses "
        f"{', '.join(authorizer.addresses)}, and cannot register {subject}"
    )
