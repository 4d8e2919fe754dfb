"""The namespace of a workload that declares none, which the CA takes from the workload's grant.

Otherwise a workload with a grant for `dev` could omit its namespace, pass as one in `default`, and evade a DENY for
`dev`. A grant that includes `default` leaves the workload there. Any other that leaves a choice gives `UNVERIFIED`, for
which conditions on namespaces fail closed. A certificate never states more than its workload could have declared.
"""

import re
from collections.abc import Collection
from typing import Final

from mesh.acl.authorizer import AclAuthorizer
from mesh.acl.gateway_tokens import gateway_tokens, limited_rules
from mesh.acl.granted import rules_of
from mesh.acl.owners import owned, owner_row
from mesh.model.security.acl import AclOwner, AclToken, Registrants
from mesh.model.security.workload_identity import ACL_PREFIX, DEFAULT_NAMESPACE, UNVERIFIED, acl_name, identity_problem
from mesh.names import ServiceRef, fold
from mesh.state.tables.acl import AclTable

_ACCOUNT: Final = re.compile(rf"{ACL_PREFIX}(?P<namespace>[^/]+)/sa/(?P<account>.+)")
_ACCOUNTS: Final = re.compile(rf"{ACL_PREFIX}(?P<namespace>[^/]+)(?P<is_whole>/(?:s|sa|sa/.*)?)?")


def identity_by_token(authorizer: AclAuthorizer, service: str) -> ServiceRef:
    """Return the identity that a token's rules give to a service which declares no namespace."""
    name = fold(service)

    def may_declare(namespace: str) -> bool:
        return authorizer.allows("service", "write", acl_name(ServiceRef(name, namespace)))

    if may_declare(DEFAULT_NAMESPACE):
        return ServiceRef(name)
    accounts = [found for found in map(_ACCOUNT.fullmatch, authorizer.written_services()) if found]
    prefixes = [found for found in map(_ACCOUNTS.fullmatch, authorizer.written_service_prefixes()) if found]
    namespaces = {found["namespace"] for found in accounts}
    namespaces.update(found["namespace"] if found["is_whole"] else UNVERIFIED for found in prefixes)
    if len(namespaces) == 1 and not identity_problem(namespace := min(namespaces), ""):
        if may_declare(namespace):
            return ServiceRef(name, namespace)
        account = accounts[0]["account"] if len(accounts) == 1 and not prefixes else ""
        # An account with the name of another of the token's services is meant for that service.
        if account and not authorizer.allows("service", "write", account) and not identity_problem(namespace, account):
            return ServiceRef(name, namespace, service_account=account)
    return ServiceRef(name, UNVERIFIED if namespaces and DEFAULT_NAMESPACE not in namespaces else "")


def identity_by_host(host: AclOwner, service: str) -> ServiceRef:
    """Return the identity that a host's names give to one of its services which declares no namespace."""
    name, names = fold(service), owned(host)
    if name not in names:
        return ServiceRef(name)
    accounts = (found for found in map(_ACCOUNT.fullmatch, names) if found)
    own = {found["namespace"] for found in accounts if found[0] == acl_name(ServiceRef(name, found["namespace"]))}
    patterns = (pattern for pattern in host.granted if pattern.startswith(ACL_PREFIX) and pattern.endswith("/*"))
    namespaces = own or {pattern.removeprefix(ACL_PREFIX).removesuffix("/*") for pattern in patterns}
    if not namespaces or DEFAULT_NAMESPACE in namespaces:
        return ServiceRef(name)
    return ServiceRef(name, min(own) if len(own) == 1 else UNVERIFIED)  # a pattern only permits a claim


def granted_identity(
    table: AclTable, datacenter: str, service: str, node: str, registrants: Registrants | None
) -> ServiceRef:
    """Return the identity in the leaf of a node's service which declares no namespace."""
    name, host = fold(service), owner_row(table, node)
    if table.mode.mode != "deny":  # every declaration is accepted, so no grant binds a workload
        return ServiceRef(name)
    tokens: Collection[AclToken | None] = (
        list(map(table.token_of, registrants.secrets)) if registrants else _service_token(table, name, node)
    )
    if None in tokens and registrants and registrants.had_namespace:
        return ServiceRef(name, UNVERIFIED)
    found = {_identity(table, datacenter, token, host, name) for token in tokens if token is not None}
    if len(found) > 1:
        return ServiceRef(name, UNVERIFIED)
    return found.pop() if found else identity_by_host(host, name)


def _service_token(table: AclTable, service: str, node: str) -> list[AclToken]:
    """Return the latest token that was created for a node's service. It counts if the agent names no registrants."""
    own = (
        token
        for token, scope in gateway_tokens(table)
        if (fold(scope.node), fold(scope.service)) == (fold(node), service)
    )
    return sorted(own, key=lambda token: token.create_index)[-1:]


def authorizer_of(table: AclTable, datacenter: str, token: AclToken) -> AclAuthorizer:
    """Return a token's own permissions, without those that it has from a host."""
    rules = rules_of(token, table, datacenter)
    limited = limited_rules(rules, token.gateway, table.mode.default) if token.gateway else rules
    return AclAuthorizer(limited, default=table.mode.default)


def _identity(table: AclTable, datacenter: str, token: AclToken, host: AclOwner, service: str) -> ServiceRef:
    if token.host is not None:
        return identity_by_host(host, service)
    authorizer = authorizer_of(table, datacenter, token)
    if not authorizer.allows("service", "write", service):
        return identity_by_host(host, service)
    identity = identity_by_token(authorizer, service)
    is_of_host = token.gateway is not None and token.gateway.is_of_host and not token.gateway.service_account
    if is_of_host and identity_by_host(host, service).namespace:
        return ServiceRef(service, UNVERIFIED)  # the host has left its namespace out of the token
    return identity
