"""ACL filtering of the events that report changes to services, nodes and config entries."""

from mesh.acl import entries
from mesh.acl.authorizer import AclAuthorizer
from mesh.model.change import Change


def may_see(authorizer: AclAuthorizer, change: Change) -> bool:
    """Return whether the caller may read the service, node and config entry that the change refers to."""
    if change.service and not authorizer.allows("service", "read", change.service):
        return False
    if change.node and not authorizer.allows("node", "read", change.node):
        return False
    return not change.entry[0] or entries.may_read(authorizer, *change.entry)
