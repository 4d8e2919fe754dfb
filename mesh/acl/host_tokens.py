"""The ACL token of a host, with which root's commands on that host run.

An agent obtains the token with its certificate. The token does not expire, and is deleted when the host is revoked or
removed. It can read no more than the agent can. On a server, which stores every secret, it is a management token.
"""

import re
from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from mesh.acl.authorizer import AclAuthorizer
from mesh.acl.gateway_tokens import gateway_tokens
from mesh.model.catalog import SIDECAR_KIND
from mesh.model.security.acl import AclPolicy, AclToken, Grants, HostScope, Rule
from mesh.names import fold
from mesh.state.tables.acl import AclTable

SHARED_POLICY: Final = "host-setup"  # of the credential that hosts share where they have no tokens
_POD_NODE: Final = re.compile(r".*-[0-9a-f]{12}-k[0-9a-f]{8}")  # see `mesh.kubernetes.enrollment.names`


def host_rules(node: str) -> tuple[Rule, ...]:
    """Return the rules that let root inspect the cluster, and control the agent of `node`."""
    return (
        Rule("agent", node, is_prefix=False, level="write"),
        Rule("node", node, is_prefix=False, level="write"),
        Rule("node", "", is_prefix=True, level="read"),
        Rule("service", "", is_prefix=True, level="read"),
        Rule("mesh", "", is_prefix=False, level="read"),
        Rule("operator", "", is_prefix=False, level="read"),
    )


def is_host(authorizer: AclAuthorizer, node: str) -> bool:
    """Return whether the caller has the token of the host `node`."""
    return authorizer.actual.host == fold(node) != ""


def is_pod(node: str) -> bool:
    """Return whether a node is the agent in a Kubernetes pod, which is no host. Its join token fixes its name."""
    return bool(_POD_NODE.fullmatch(fold(node)))


def confined_tokens(table: AclTable) -> Iterator[tuple[str, AclToken]]:
    """Yield the tokens that the shared credential can have created, as if their hosts had, each after its node.

    A service's token does not record its creator, so all of them count.
    """
    for token, scope in gateway_tokens(table):
        policies = [table.rows.get(("policy", one)) for one in token.grants.policies]
        is_shared = policies and all(not isinstance(one, AclPolicy) or one.name == SHARED_POLICY for one in policies)
        if (is_shared or scope.kind == SIDECAR_KIND) and not (scope.is_of_host or token.addresses):
            grants = token.grants if scope.kind == SIDECAR_KIND else Grants()
            yield fold(scope.node), replace(token, grants=grants, gateway=replace(scope, parent="", is_of_host=True))


def host_tokens(table: AclTable) -> Iterator[tuple[AclToken, HostScope]]:
    """Yield the tokens of this datacenter's hosts, with their scopes. Those of the primary's servers are left out."""
    for accessor, row in table.of_kind("token"):
        if isinstance(row, AclToken) and row.host is not None and ("token", accessor) not in table.copies:
            yield row, row.host


def tokens_of_host(table: AclTable, node: str) -> tuple[str, ...]:
    """Return the accessor IDs of a host's own tokens."""
    return tuple(token.accessor for token, scope in host_tokens(table) if fold(scope.node) == fold(node))
