"""The ready-made ACL roles. They are ordinary roles, so users can edit them."""

from collections.abc import Iterable
from typing import Final

from agent.cli.common.client import Api

_CATALOG: Final = ('node_prefix "" { policy = "read" }', 'service_prefix "" { policy = "read" }')
_AGENTS: Final = 'agent_prefix "" { policy = "read" }'
_CLUSTER: Final = (_AGENTS, 'operator = "read"', 'peering = "read"', 'session_prefix "" { policy = "read" }')

# The description and the rules, by name
READY_ROLES: Final = {
    "reader": (
        "Reads the catalog, traffic and rules, but no ACLs or keys of the KV store",
        (*_CATALOG, *_CLUSTER, 'mesh = "read"'),
    ),
    "deployer": (
        "Like reader, and changes all services, routes and intentions",
        (_CATALOG[0], 'service_prefix "" { policy = "write" intentions = "write" }', *_CLUSTER, 'mesh = "write"'),
    ),
    "prometheus": ("Discovers the hosts to scrape", (*_CATALOG, _AGENTS)),
    "prometheus-scrape": ("Reads metrics. Its token crosses the network in plaintext.", (_AGENTS,)),
}


def create_missing_roles(api: Api, names: Iterable[str] = READY_ROLES) -> None:
    """Create those of the named roles that are ready-made and do not exist yet. Raises CallFailed."""
    for name in names:
        if name not in READY_ROLES or api.attempt("GET", f"/v1/acl/role/name/{name}", accept=(404,)).is_success:
            continue
        description, rules = READY_ROLES[name]
        policy = f"role-{name}"
        if not api.attempt("GET", f"/v1/acl/policy/name/{policy}", accept=(404,)).is_success:
            body = {"Name": policy, "Description": description}
            api.attempt("PUT", "/v1/acl/policy", body={**body, "Rules": "\n".join(rules)})
        role = {"Name": name, "Description": description}
        api.attempt("PUT", "/v1/acl/role", body={**role, "Policies": [{"Name": policy}]})


def is_ready_made(api: Api, name: str) -> bool:
    """Return whether a ready-made role has only its original rules. Raises CallFailed."""
    role = api.attempt("GET", f"/v1/acl/role/name/{name}").json()
    rules = [api.attempt("GET", f"/v1/acl/policy/{one['ID']}").json()["Rules"] for one in role.get("Policies") or ()]
    has_others = any(map(role.get, ("ServiceIdentities", "NodeIdentities", "TemplatedPolicies")))
    return rules == ["\n".join(READY_ROLES[name][1])] and not has_others
