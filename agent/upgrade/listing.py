"""The list of the changes that an upgrade makes to a cluster."""

from collections.abc import Callable, Iterable, Iterator
from typing import Final

from agent.cluster.gossip.servers import CLIENT_ROLE
from agent.upgrade import (
    authorization,
    auto_sidecars,
    balancing,
    check_targets,
    consul_behaviour,
    defaults,
    external_routes,
    inheritance,
    last_resorts,
    limits,
    logins,
    namespaces,
    pod_ports,
    replicas,
    scrapers,
    selection,
    sites,
    topology,
    unmeshed,
    workloads,
)
from agent.upgrade.change import Change, format_names, in_order
from agent.upgrade.cluster import StoredCluster
from agent.upgrade.members import Members, is_upgraded, older_members
from mesh.agent_levels import PREVIOUS
from mesh.model.check import SERF_HEALTH_ID
from mesh.names import fold
from mesh.state.migrations.defaults import STORED_DEFAULTS
from mesh.state.store import Store

_SOURCES: Final[tuple[Callable[[StoredCluster], Iterable[Change]], ...]] = (
    defaults.deleted_values,
    defaults.ambiguous_paths,
    defaults.workload_egress,
    defaults.open_ports,
    auto_sidecars.closing_ports,
    defaults.undeclared_ports,
    defaults.dialed_calls,
    defaults.unhealthy_instances,
    defaults.retry_budgets,
    defaults.gateway_behaviour,
    defaults.mesh_wide_tcp,
    consul_behaviour.key_case,
    consul_behaviour.request_id_routes,
    consul_behaviour.lenient_checks,
    check_targets.metadata_checks,
    limits.protocol_defaults,
    logins.providers_without_users,
    logins.rules_without_selector,
    balancing.destination_rules,
    balancing.passive_health_checks,
    balancing.service_traffic,
    inheritance.hidden_failures,
    inheritance.inherited_health,
    inheritance.inherited_weights,
    selection.tag_names,
    selection.moving_tags,
    selection.dialed_addresses,
    namespaces.shared_names,
    namespaces.names_in_dns,
    scrapers.unknown_scrapers,
    last_resorts.unrepeatable_checks,
    last_resorts.labelled_instances,
    last_resorts.other_proxies,
    pod_ports.changes,
    sites.service_routes,
    replicas.short_names,
    topology.superseded_annotations,
    external_routes.foreign_rules,
    unmeshed.plaintext_calls,
    workloads.address_filters,
    workloads.early_workloads,
    workloads.isolated_neighbours,
    workloads.loopback_units,
    workloads.separate_registrations,
)


def has_begun(store: Store, members: Members) -> bool:
    """Return whether a server of this release has run already, so that there is nothing left to check."""
    return store.formats > PREVIOUS.formats or members.has_upgraded_server


def list_changes(store: Store, members: Members, datacenter: str) -> list[Change]:
    """Return what changes when the servers with this state are upgraded."""
    cluster = StoredCluster(store, datacenter)
    of_state = (change for source in _SOURCES for change in source(cluster))
    of_members = (*older_members(members, datacenter), *_secondaries(cluster, members), *_server_only(cluster, members))
    return in_order((*of_members, *_new_hosts(store, members), *authorization.changes(cluster, members), *of_state))


def _server_only(cluster: StoredCluster, members: Members) -> Iterator[Change]:
    """Yield the requests that clients and other datacenters can no longer make without ACLs."""
    has_clients = any(tags.get("role") == CLIENT_ROLE for tags in members.lan.values())
    if cluster.store.acl.mode.mode == "off" and (has_clients or members.other_datacenters(cluster.datacenter)):
        yield Change(
            kind="unknown",
            subject="backup jobs on clients",
            text="without ACLs, snapshots, restores and changes of the CA or the ACL mode need a server's own API",
            fix="run such jobs on a server of this datacenter, or turn on ACLs and give them a token with acl:write",
        )


def _new_hosts(store: Store, members: Members) -> Iterator[Change]:
    """Yield an entry if other hosts have joined the servers, and nothing has been required of them."""
    agents = sum((node, fold(SERF_HEALTH_ID)) in store.catalog.checks for node in store.catalog.nodes)
    if members.is_open and (agents > 1 or len(members.wan) > 1):
        yield Change(
            kind="unknown",
            subject="new hosts",
            text=(
                "once all members are upgraded, a new host needs the gossip key, a join token or an approval, and a "
                "WAN pool without a key accepts only its members' addresses"
            ),
            fix=(
                "if autoscaled hosts have no `encrypt`, give them a `join_token` before you upgrade the last member, "
                "or set `open_admission` on the upgraded servers; list any NAT addresses in `serf_wan_allowed_cidrs`"
            ),
        )


def _secondaries(cluster: StoredCluster, members: Members) -> Iterator[Change]:
    """Yield the datacenters that would replicate the new defaults before their own check."""
    if cluster.store.replicas.state.is_enabled or STORED_DEFAULTS.keys() - {"protocol"} <= cluster.mesh_wide.keys():
        return
    remote = members.other_datacenters(cluster.datacenter).values()
    if names := {tags.get("dc", "") for tags in remote if not is_upgraded(tags)}:
        yield Change(
            kind="unknown",
            subject=f"datacenter {format_names(names)}",
            text="if it replicates this one, it gets the new defaults without a check of its own calls",
            fix="upgrade the secondary datacenters first",
        )
