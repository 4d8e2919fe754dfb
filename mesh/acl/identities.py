"""The permission to obtain a certificate that states a namespace and a service account.

A token with service:write can set any metadata, and an agent can edit the registrations on its node. The catalog
therefore proves nothing, and only an ACL token can have this permission.
"""

from mesh.acl.authorizer import AclAuthorizer
from mesh.model.security.workload_identity import ACL_PREFIX, UNVERIFIED, acl_name
from mesh.names import ServiceRef


def require_namespace(authorizer: AclAuthorizer, workload: ServiceRef) -> None:
    """Raise PermissionDenied unless the caller may use the workload's namespace and service account."""
    if workload.namespace in ("", UNVERIFIED):
        return
    authorizer.require("service", "write", acl_name(workload))
    if workload.service_account and authorizer.actual.allows("service", "write", ACL_PREFIX):
        # A rule for all services, with an exception for `billing`, must not give the principal of `billing`.
        authorizer.require("service", "write", workload.service_account)
