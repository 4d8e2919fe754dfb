"""Detection of duplicate identities, which Consul and Mesh combine differently.

Consul merges the duplicates among a token and its roles before it looks at their datacenters. A service identity for
all datacenters then has only those of its duplicate, and a templated policy those of the first. Mesh applies each.
"""

from collections.abc import Mapping

import msgspec

from mesh.migrate.consul.items import Body


def has_merged_scopes(token: Body, roles: Mapping[str, Body]) -> bool:
    """Return whether a token may have an identity in more datacenters in Mesh. `roles` are by ID."""
    is_scoped: dict[str, bool] = {}
    scopes: dict[bytes, set[str]] = {}
    for holder in (token, *(roles.get(link["ID"], {}) for link in token.get("Roles", ()))):
        for one in holder.get("ServiceIdentities", ()):
            scoped = bool(one.get("Datacenters"))
            if is_scoped.setdefault(one.get("ServiceName", ""), scoped) != scoped:
                return True
        for one in holder.get("TemplatedPolicies", ()):
            key = msgspec.json.encode((one.get("TemplateName"), one.get("TemplateVariables")))
            datacenters = set(one.get("Datacenters", ()))
            if scopes.setdefault(key, datacenters) != datacenters:
                return True
    return False
