"""The calls that PREVIOUS allowed although a rule denied them, because a weaker setting hid that rule."""

from collections.abc import Iterator

from agent.cluster.gossip.security_tags import own_intention_policy
from agent.diagnosis.workloads import Workload
from agent.upgrade.change import Change, format_names
from agent.upgrade.cluster import StoredCluster, service_of
from agent.upgrade.members import Members
from mesh.acl.granted_namespaces import authorizer_of, granted_identity, identity_by_token
from mesh.acl.owners import name_of
from mesh.authz.policy_rules import PolicyRule
from mesh.model.catalog import SIDECAR_KIND
from mesh.model.config.config_entry import PROXY_DEFAULTS
from mesh.model.config.ownership import display_name
from mesh.model.intentions.intention import is_audit
from mesh.model.security.acl import AclToken
from mesh.model.security.workload_identity import DEFAULT_NAMESPACE, acl_name, declared_identity
from mesh.names import ServiceRef, fold
from mesh.rules.resources.names import labels_of
from mesh.state.replication.overrides import entries_copy
from mesh.state.replication.overruled_entries import overrule_entries
from mesh.state.replication.overruled_intentions import deciding, overruling_intentions, restricts
from mesh.state.terminating import linked_name


def changes(cluster: StoredCluster, members: Members) -> Iterator[Change]:
    """Yield the rules that begin to apply."""
    yield from _audited_policies(cluster)
    yield from _granted_namespaces(cluster)
    yield from _allowing_agents(cluster, members)
    if cluster.store.replicas.state.is_enabled:
        yield from _primarys_default(cluster, members)
        yield from _overruled_intentions(cluster)
        yield from _overruled_entries(cluster)


def _audited_policies(cluster: StoredCluster) -> Iterator[Change]:
    store, suspended = cluster.store, dict[str, set[str]]()
    for service in (service for node in cluster.nodes for service in node.services):
        name = service_of(service)
        defaults = filter(None, map(store.config.rows.get, (PROXY_DEFAULTS, ("service-defaults", fold(name)))))
        if not is_audit({key: value for entry in defaults for key, value in entry.meta.items()}):
            continue
        is_linked = not service.kind and linked_name(store.catalog, store.config, fold(name))
        if service.kind == SIDECAR_KIND or service.connect_native or is_linked:
            for policy in cluster.config.workload(name, labels_of(name, service.meta, service.tags)).authorization:
                if not (policy.dry_run or policy.provider):
                    suspended.setdefault(policy.name, set()).add(name)
    for policy_name, services in suspended.items():
        yield Change(
            kind="rule",
            subject=f"AuthorizationPolicy {policy_name}",
            text=f"begins to be enforced for {format_names(services)}, because audit mode now suspends only intentions",
            fix='to keep it unenforced, annotate it with istio.io/dry-run: "true"; that affects all its services',
        )


def _granted_namespaces(cluster: StoredCluster) -> Iterator[Change]:
    """Yield the services that get a namespace. The catalog does not record which token has registered one."""
    table = cluster.store.acl
    rules = (rule for workload in cluster.workloads.all for rule in _policy_rules(cluster, workload))
    if table.mode.mode != "deny" or not any(any(rule.principals()) for rule in rules):
        return
    tokens = (row for _, row in table.of_kind("token") if isinstance(row, AclToken) and not (row.host or row.gateway))
    authorizers = [authorizer_of(table, cluster.datacenter, token) for token in tokens]
    found: dict[str, set[str]] = {}
    for node in cluster.nodes:
        for service in node.services:
            if (service.kind or service.connect_native) and not declared_identity("", service.meta).namespace:
                name = name_of(service)
                identity = granted_identity(table, cluster.datacenter, name, node.node.node, None)
                found.setdefault(name, set()).add(identity.namespace)
    for name, certain in found.items():
        writers = (authorizer for authorizer in authorizers if authorizer.allows("service", "write", name))
        if namespaces := (certain | {identity_by_token(authorizer, name).namespace for authorizer in writers}) - {""}:
            yield Change(
                kind="rule" if any(certain) else "unknown",
                subject=f"namespace of {name}",
                text=f"is not declared, so policies begin to see that of its token or host: {format_names(namespaces)}",
                fix=f"to keep it in default, also grant {acl_name(ServiceRef(name, DEFAULT_NAMESPACE))} to them",
            )


def _policy_rules(cluster: StoredCluster, workload: Workload) -> Iterator[PolicyRule]:
    policies = cluster.config.workload(workload.service, workload.labels).authorization
    return (rule for policy in policies if not policy.dry_run for rule in policy.rules)


def _allowing_agents(cluster: StoredCluster, members: Members) -> Iterator[Change]:
    names = [name for name, tags in members.lan.items() if own_intention_policy(tags) == "allow"]
    if names and cluster.store.intention_default == "deny":
        yield Change(
            kind="denied",
            subject=f"calls without an intention on {format_names(names)}",
            text="the cluster's default deny begins to win over the `allow` in the configuration of these agents",
            fix="allow their services' callers, or keep a service open with `mesh intention create '*' SERVICE`",
        )


def _primarys_default(cluster: StoredCluster, members: Members) -> Iterator[Change]:
    """Yield an entry if the primary may deny by default. PREVIOUS has not stored that, so gossip must show it."""
    primary, everything = cluster.store.replicas.state.primary.datacenter, cluster.store.intentions.get("*", "*")
    settings = {own_intention_policy(tags) for tags in members.wan.values() if tags.get("dc") == primary}
    if cluster.store.intention_default == "allow" and everything is None and settings != {"allow"}:
        yield Change(
            kind="denied" if "deny" in settings else "unknown",
            subject="calls without an intention",
            text=f"a default deny of {primary} begins to apply here; `mesh check` reports it if there is one",
            fix="allow the callers, or keep this datacenter open with `mesh intention create '*' '*'` here",
        )


def _overruled_intentions(cluster: StoredCluster) -> Iterator[Change]:
    store, default_allow = cluster.store, cluster.store.intention_default == "allow"
    for key, rule in overruling_intentions(store.intentions, store.replicas.rows, default_allow=default_allow).items():
        before = deciding(store.intentions.rows, key)
        could_pass = default_allow if before is None else before.audit or before.action != "deny"
        is_same = before and (before.permissions, before.action, before.audit) == (rule.permissions, rule.action, False)
        if could_pass and restricts(rule) and not is_same:
            yield Change(
                kind="denied",
                subject=f"{rule.source} => {rule.destination}",
                text="an intention of the primary datacenter restricts these calls, and local ones no longer hide it",
                fix=f"allow the calls in {store.replicas.state.primary.datacenter}, or run `mesh replication disable`",
            )


def _overruled_entries(cluster: StoredCluster) -> Iterator[Change]:
    before, after = cluster.store.config.rows, entries_copy(cluster.store)
    overrule_entries(after.config, after.replicas, 1, set())
    for key, entry in after.config.rows.items():
        if entry is before.get(key):
            continue
        if key not in before:
            text = "is the primary's version of a local policy, and begins to apply beside it"
        elif entry.is_replicated:
            text = "differs from the version of the primary datacenter, which begins to apply instead"
        else:
            text = "loses its audit mode or stops accepting plaintext, which lifted restrictions of the primary"
        fix = f"write the local version in {after.replicas.state.primary.datacenter}, or run `mesh replication disable`"
        yield Change(kind="rule", subject=display_name(entry), text=text, fix=fix)
