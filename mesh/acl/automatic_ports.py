"""The authorization of the port that a unit with `-port auto` takes from its application's registration.

Any service may register any port. A unit's port is also closed and captured, so it is authorized like the local port of
a sidecar that the registration's author has asked for. As there, a port that the unit already has needs no new
permission: otherwise any token could open it, by registering the same number.
"""

from collections.abc import Callable, Iterator

from mesh.acl.ports import HeldPort
from mesh.acl.tenants import Tenants
from mesh.model.authors import Author

IsHere = Callable[[str], bool]  # whether a host name or an address stands for this host


def _others_at(tenants: Tenants, service: str, port: int, is_here: IsHere) -> Iterator[HeldPort]:
    for held in tenants.uses_of_port(port):
        if (held.owner != service or held.use.use == "listen") and (not held.use.host or is_here(held.use.host)):
            yield held


def port_objection(tenants: Tenants, service: str, author: Author, port: int, is_here: IsHere) -> HeldPort | None:
    """Return the use that keeps a unit of `service` from taking a port, or None. No token may take Mesh's own."""
    others = _others_at(tenants, service, port, is_here)
    return next((held for held in others if held.use.use == "listen" or not tenants.may_use(author, held)), None)


def is_contested(tenants: Tenants, service: str, port: int, is_here: IsHere) -> bool:
    """Return whether Mesh or another service has registered a unit's port. The unit releases it once they listen."""
    return any(held.use.use != "check" for held in _others_at(tenants, service, port, is_here))
