"""The checks that `mesh check` makes through an agent's API, from that agent up to the services."""

import hashlib
import socket
import ssl
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import cache, partial
from typing import Any, Final

import msgspec
from cryptography.x509 import load_der_x509_certificate

from agent.cluster.gossip.security_tags import PRIMARY_TAG
from agent.cluster.gossip.servers import NOTIFY_TAG
from agent.common.http.api_basics import segment
from agent.diagnosis.checks import cluster, connection, membership, proxies, servers, settings, traffic, workloads
from agent.diagnosis.checks.denied_requests import check_denied_requests
from agent.diagnosis.checks.expiry import check_expiry
from agent.diagnosis.checks.overload import check_overload
from agent.diagnosis.checks.telemetry import check_exports
from agent.diagnosis.examination.blocked_ports import check_server_ports, check_sidecar_ports
from agent.diagnosis.examination.isolation import check_isolation
from agent.diagnosis.examination.pod_network import check_pod_network
from agent.diagnosis.examination.queries import AgentQueries
from agent.diagnosis.node_states import Nodes
from agent.diagnosis.traffic_metrics import EdgeRow, Traffic
from agent.system.net.addresses import split_address
from mesh.acl.host_tokens import SHARED_POLICY
from mesh.diagnosis import kinds
from mesh.diagnosis.checks import kubernetes, remote_clusters, replication, users
from mesh.diagnosis.checks.internal_errors import check_internal_errors
from mesh.diagnosis.checks.issuers import check_issuers
from mesh.diagnosis.checks.lookup_cache import check_lookup_cache
from mesh.diagnosis.checks.outdated import Outdated, check_outdated
from mesh.diagnosis.finding import Finding
from mesh.diagnosis.notifications import Claim, parse_topics
from mesh.gossip.members import STATUS_NUMBERS
from mesh.kubernetes.outsiders.reporting import FINDINGS_KEY
from mesh.model.host_workloads import KIND_KEY, SUPERSEDED_KEY, WorkloadList
from mesh.model.internal_errors import InternalErrors
from mesh.model.kubernetes_services import DECLARING_KIND
from mesh.model.remote.remotes import SIDECAR_SUFFIX
from mesh.model.security.users import is_user_name
from mesh.names import fold, is_service_label

STALE_S: Final = 300  # after which the claims of a host whose timer has stopped are ignored
_ALIVE: Final = 1
_RESPONSE_S: Final = 5.0
_SERVER_PORT_SYMPTOMS: Final = {
    kind.check for kind in (kinds.NO_SERVER, kinds.SERVERS_UNHEALTHY, kinds.SUBSCRIPTIONS_STALE, kinds.MEMBERS_FAILED)
}


class AgentExamination:
    """The findings by scope, which is `host`, `agent` or `cluster`. A scope that could not be examined is missing."""

    def __init__(self, queries: AgentQueries, *, clients_check_cluster: bool = True) -> None:
        self.scopes: dict[str, list[Finding]] = {"host": []}
        self.has_leader = False
        self.node = ""
        self.members: tuple[cluster.Member, ...] = ()
        self._queries = queries
        self._clients_check_cluster = clients_check_cluster

    def fingerprint(self, now_s: float) -> str:
        """Return a digest of everything from the agent that decides whether a scheduled run sends a message."""
        problems = sorted(
            (scope, *_deciding_parts(finding))
            for scope in self.scopes.keys() - {"host"}
            for finding in self.scopes[scope]
            if finding.level != "ok" and finding.check is not kinds.REDIRECTION_OK.check
        )
        others = (member for member in self.members if member.name != self.node)
        claims = {member.name: claims for member in others if (claims := current_claims(member, now_s))}
        services = self._queries.cached("/v1/agent/services", dict) or {}
        # Root compares these with its redirection rules.
        proxies = {name: row.get("Proxy") for name, row in services.items() if KIND_KEY not in (row.get("Meta") or {})}
        parts = self.node, self.has_leader, set(self.scopes), problems, claims, proxies
        return hashlib.sha256(msgspec.json.encode(parts, order="deterministic")).hexdigest()

    def check_with_agent(self) -> None:
        queries = self._queries
        found = self.scopes["agent"] = list(_check_agent(queries))
        own = queries.cached("/v1/agent/self", cluster.AgentSelf)
        self.node = own.debug_config.get("NodeName", "") if own else ""
        of_members = list(
            queries.evaluate("cluster", "/v1/agent/members", tuple[cluster.Member, ...], cluster.check_members)
        )
        members = self.members = queries.cached("/v1/agent/members", tuple) or ()
        leader = queries.leader()
        self.has_leader = bool(leader)
        found += _check_connection(queries, own, members, leader)
        if own and queries.is_here:
            found += check_pod_network(members, self.node)
        if own and leader and not own.debug_config.get("ServerMode"):
            found += _check_subscriptions(queries)
        if self._clients_check_cluster or (leader and own and own.debug_config.get("ServerMode")):
            self.scopes["cluster"] = of_members
            of_members += self._check_cluster(own)
        if own:
            found += check_expiry(own, datetime.now(UTC), has_leader=self.has_leader)
        problems = {finding.check for finding in (*found, *of_members) if finding.level in ("warning", "failure")}
        if queries.is_here and problems.intersection(_SERVER_PORT_SYMPTOMS):
            found[:0] = check_server_ports([member for member in members if member.name != self.node])
        if not self.has_leader:  # the queries have waited for one, and other hosts may have claimed the problem since
            self.members = queries.optional("/v1/agent/members", tuple[cluster.Member, ...]) or members

    def _check_cluster(self, own: cluster.AgentSelf | None) -> Iterator[Finding]:
        queries, members = self._queries, self.members
        wan_members = queries.optional("/v1/agent/members", tuple[cluster.Member, ...], wan="1")
        yield from connection.check_datacenter_name(members, wan_members or ())
        found: list[Finding] = []
        for finding in _check_with_leader(queries, own, members) if self.has_leader else ():
            found.append(finding)
            if queries.has_missed_leader and not (leader := queries.leader()):
                self.has_leader = False
                members = queries.optional("/v1/agent/members", tuple[cluster.Member, ...]) or members
                yield from (lost for lost in _check_connection(queries, own, members, leader) if lost.name == "leader")
                break
        yield from found  # a lost leader comes first, because it may be their cause
        if not self.has_leader:  # every further query would block until one is elected
            text = "access control, the CA and services cannot be checked without a leader"
            yield Finding.of(kinds.STATE_NOT_CHECKED, text)


def _check_connection(
    queries: AgentQueries, own: cluster.AgentSelf | None, members: Sequence[cluster.Member], leader: str | None
) -> Iterator[Finding]:
    raft = None
    if leader == "" and not queries.is_partial("/v1/agent/members"):  # a hidden voter would count as down
        raft = queries.optional("/v1/operator/raft/configuration", connection.RaftConfiguration, stale="1")
    return connection.check_connection(own, members, leader, raft.servers if raft else ())


def _deciding_parts(finding: Finding) -> tuple[str | bool, ...]:
    """Return the parts that decide about a message. `-accept` takes the code, and `with_node_outages` the last two."""
    identity = finding.code, finding.group, finding.name, finding.qualifier, finding.caused_by
    return *identity, finding.level, revision_of(finding), finding.failed_node, finding.has_last_resort


def revision_of(finding: Finding) -> str:
    """Return the part of a finding whose change is worth another message."""
    return finding.text if finding.code == kinds.MEMBERS_FAILED.code else finding.level


def current_claims(member: cluster.Member, now_s: float) -> dict[str, list[Claim]]:
    """Return a live member's claims by the digest of their receiver."""
    with suppress(ValueError):
        receiver, claimed_at_s, is_failing, claimed = member.tags.get(NOTIFY_TAG, "").split(":")
        if member.status == _ALIVE and abs(now_s - float(claimed_at_s)) < STALE_S:
            topics = parse_topics(claimed)
            return {receiver: [Claim(node=member.name, topic=topic, is_failing=is_failing == "1") for topic in topics]}
    return {}


def is_reporting(member: cluster.Member, now_s: float) -> bool:
    """Return whether a member is alive, and has either renewed its claims or given them up."""
    return member.status == _ALIVE and (not member.tags.get(NOTIFY_TAG) or bool(current_claims(member, now_s)))


def _check_with_leader(
    queries: AgentQueries, own: cluster.AgentSelf | None, members: tuple[cluster.Member, ...]
) -> Iterator[Finding]:
    yield from _check_servers(queries)
    has_left = any(member.status == STATUS_NUMBERS["left"] for member in members)
    if has_left and (nodes := queries.optional("/v1/mesh/nodes", Nodes)):
        yield from cluster.check_left_hosts(nodes)
    yield from _check_remote_clusters(queries)
    yield from _check_replication(queries, members)
    yield from _check_access(queries, own)
    yield from _check_updates(queries, own)  # after the servers' health, which may be the cause
    yield from queries.evaluate(
        "access", "/v1/resources/analysis", tuple[cluster.Analyzed, ...], cluster.check_policies, "POST"
    )
    look = partial(cluster.check_roots, now=datetime.now(UTC))
    yield from queries.evaluate("certificates", "/v1/connect/ca/roots", cluster.Roots, look)
    yield from _check_services(queries, own)
    if found := (yield from queries.read_if_available("services", "/v1/connect/outdated", Outdated)):
        yield from check_outdated(found)
    yield from _check_users(queries)
    yield from check_isolation(queries, members)
    yield from _check_kubernetes(queries)
    if own:
        yield from _check_catalog(queries, own)
    yield from queries.coverage()


def _check_users(queries: AgentQueries) -> Iterator[Finding]:
    rules = queries.optional("/v1/connect/intentions", tuple[users.Intention, ...]) or ()
    services = {one.destination_name for one in rules if is_user_name(one.source_name) and one.action != "deny"}
    if "*" in services:
        listed = queries.optional("/v1/catalog/services", dict[str, Any]) or {}
        services = {name for name in listed if not name.endswith(SIDECAR_SUFFIX)}
    for name in sorted(services):
        rows = queries.optional(f"/v1/health/connect/{segment(name)}", tuple[users.Instance, ...])
        yield from users.check_addresses(name, rows or ())
    if services:
        yield from users.check_logins(queries.optional("/v1/acl/tokens", tuple[users.Login, ...]) or ())


def _check_subscriptions(queries: AgentQueries) -> Iterator[Finding]:
    response_type, look = connection.Metrics, connection.check_subscriptions
    return queries.evaluate("agent", "/v1/agent/metrics", response_type, look)


def _check_agent(queries: AgentQueries) -> Iterator[Finding]:
    yield from queries.evaluate("agent", "/v1/agent/self", cluster.AgentSelf, cluster.check_agent)
    yield from queries.evaluate("agent", "/v1/agent/host", cluster.HostResponse, cluster.check_host)
    look = queries.check_redirections if queries.is_here else lambda _: ()
    yield from queries.evaluate("agent", "/v1/agent/services", dict[str, Any], look)
    services = queries.cached("/v1/agent/services", dict) or {}
    if queries.is_partial("/v1/agent/services") or any(service.get("Kind") for service in services.values()):
        yield from queries.evaluate("services", "/v1/agent/proxy/config", cluster.Proxies, cluster.check_proxies)
    if enrolled := queries.optional("/v1/agent/workloads", WorkloadList):
        local = queries.cached("/v1/agent/proxy/config", cluster.Proxies)
        yield from workloads.check_workloads(enrolled, {one.reason for one in local.problems} if local else ())
    if recent := queries.optional("/v1/agent/internal-errors", InternalErrors):
        yield from check_internal_errors(recent.errors)
    own, now = queries.cached("/v1/agent/self", cluster.AgentSelf), datetime.now(UTC)
    if own:
        yield from check_lookup_cache(own.stats.get("discovery", {}))
        yield from cluster.check_own_certificate(own, now)
        if queries.is_here:
            yield from _check_https(own, now)


def _check_servers(queries: AgentQueries) -> Iterator[Finding]:
    look = partial(servers.check_backups, now=datetime.now(UTC))
    yield from queries.evaluate("cluster", "/v1/operator/backups", tuple[servers.ServerBackups, ...], look)
    backups = queries.cached("/v1/operator/backups", tuple) or ()
    yield from servers.check_recovery_key(backups)
    yield from servers.check_backup_copies(backups, datetime.now(UTC))
    response_type = tuple[servers.AgentOverload, ...]
    yield from queries.evaluate("cluster", "/v1/operator/overload", response_type, servers.check_overload)


def _check_updates(queries: AgentQueries, own: cluster.AgentSelf | None) -> Iterator[Finding]:
    tls = queries.cached("/v1/operator/tls", cluster.AgentsTls)
    node = own.debug_config.get("NodeName", "") if own else ""
    look = partial(proxies.check_updates, own_node=node, revoked=tls.revoked if tls else ())
    return queries.evaluate("cluster", "/v1/mesh/proxies", proxies.ProxyList, look, params={"unsynced": "true"})


def _check_remote_clusters(queries: AgentQueries) -> Iterator[Finding]:
    """Check other datacenters and peers."""
    read = queries.read_if_available
    clusters = yield from read("cluster", "/v1/mesh/remote-clusters", tuple[remote_clusters.RemoteCluster, ...])
    peerings = yield from read("cluster", "/v1/peerings", tuple[remote_clusters.Peering, ...])
    yield from remote_clusters.check_remote_clusters(clusters or (), peerings or ())


def _check_replication(queries: AgentQueries, members: Sequence[cluster.Member]) -> Iterator[Finding]:
    """Check replication. A failed query is reported only in a secondary datacenter, where it hides a lag."""
    response_type, look = replication.EntryReplication, replication.check_entry_replication
    is_secondary = any(PRIMARY_TAG in one.tags for one in members)
    found = queries.evaluate("cluster", "/v1/operator/replication", response_type, look)
    yield from (finding for finding in found if is_secondary or finding.level != "unknown")
    path, statuses = "/v1/operator/replication/secondaries", tuple[replication.EntryReplication, ...]
    found = queries.evaluate("cluster", path, statuses, replication.check_secondaries)
    yield from (finding for finding in found if finding.level != "unknown")


def _check_access(queries: AgentQueries, own: cluster.AgentSelf | None) -> Iterator[Finding]:
    """Yield findings about server health, agent certificates, ACLs and the default intention policy.

    `own` is the response of /v1/agent/self, if available. For an agent in -dev mode, only server health is checked.
    """
    config = own.debug_config if own else {}
    look = partial(
        cluster.check_servers, is_for_trying=bool(config.get("DevMode")), is_installed=not own or own.is_installed
    )
    yield from queries.evaluate("cluster", "/v1/operator/autopilot/health", cluster.Health, look)
    members = queries.cached("/v1/agent/members", tuple) or ()
    if health := queries.cached("/v1/operator/autopilot/health", cluster.Health):
        yield from servers.check_raft_membership(health, members)
    if config.get("DevMode"):
        yield Finding.of(kinds.DEV_MODE_OK, "access is unrestricted, as expected with -dev")
        return
    yield from queries.evaluate("access", "/v1/operator/tls", cluster.AgentsTls, cluster.check_agents_tls)
    if tls := queries.cached("/v1/operator/tls", cluster.AgentsTls):
        yield from cluster.check_revoked(tls)
        yield from membership.check_waiting_hosts(tls)
        yield from membership.check_compromised(tls)
        yield from membership.check_revocation_gaps(tls.revocation_gaps)
        tokens = queries.optional("/v1/operator/join-tokens", tuple[membership.JoinToken, ...])
        yield from membership.check_join_tokens(tokens or (), datetime.now(UTC))
    yield from queries.evaluate("access", "/v1/acl/mode", cluster.Mode, cluster.check_acl_mode)
    if config.get("ACLsEnabled"):
        yield from queries.evaluate("access", "/v1/acl/replication", cluster.Replication, cluster.check_replication)
        if not queries.is_host_token:  # the check on a server covers them
            yield from _check_auth_methods(queries)
        yield from _check_credential(queries)
        yield from _check_gateway_owners(queries, config.get("NodeName", ""), members)
    yield from settings.check_server_settings(members)
    if own:
        yield cluster.check_calls(own)
        yield from settings.check_intention_policies(own, members)


def _check_credential(queries: AgentQueries) -> Iterator[Finding]:
    """Look for the policy of the shared credential. The credential itself may read only its own link to it."""
    own = queries.optional("/v1/acl/token/self", membership.OwnToken)
    is_own = own is not None and membership.Named(name=SHARED_POLICY) in (own.policies or ())
    policy = queries.optional(f"/v1/acl/policy/name/{SHARED_POLICY}", membership.Named)
    if is_own or policy is not None:
        yield membership.shared_credential(SHARED_POLICY)


def _check_gateway_owners(queries: AgentQueries, node: str, members: Sequence[cluster.Member]) -> Iterator[Finding]:
    services = (queries.cached("/v1/agent/services", dict) or {}).values()
    if gateways := {one["Service"].lower() for one in services if one.get("Kind") == "api-gateway"}:
        names = queries.optional("/v1/acl/owners", tuple[membership.OwnedName, ...]) or ()
        trusted = {one.name.lower() for one in members if one.tags.get("role") == "consul"}
        yield from membership.check_gateway_owners(gateways, names, node.lower(), trusted)


def _check_auth_methods(queries: AgentQueries) -> Iterator[Finding]:
    response_type = settings.AuthMethod

    def look(methods: tuple[settings.AuthMethod, ...]) -> Iterator[Finding]:
        for method in methods:
            yield from queries.evaluate(
                "access", f"/v1/acl/auth-method/{method.name}", response_type, settings.check_auth_method
            )

    return queries.evaluate("access", "/v1/acl/auth-methods", tuple[settings.AuthMethod, ...], look)


def _sidecars_of(queries: AgentQueries, service: str) -> tuple[workloads.CatalogSidecar, ...]:
    return queries.optional(f"/v1/catalog/connect/{segment(service)}", tuple[workloads.CatalogSidecar, ...]) or ()


def _is_upstream(queries: AgentQueries, edge: EdgeRow) -> bool:
    sidecars = _sidecars_of(queries, edge.source) if is_service_label(edge.source) else ()
    return workloads.has_upstream(sidecars, edge.destination, queries.routes_to)


def _may_still_call(queries: AgentQueries, caller: str, service: str) -> bool:
    sidecars = _sidecars_of(queries, caller)
    declaration = f"/v1/config/{DECLARING_KIND}/{segment(service)}"
    return workloads.may_still_call(sidecars, service, lambda: bool(queries.optional(declaration, dict)))


def _check_services(queries: AgentQueries, own: cluster.AgentSelf | None) -> Iterator[Finding]:
    local = queries.cached("/v1/agent/proxy/config", cluster.Proxies)
    node = own.debug_config.get("NodeName", "") if own else ""
    of_health = partial(cluster.check_services, local=local.problems if local else (), node=node)
    yield from queries.evaluate("services", "/v1/mesh/overview", cluster.Overview, of_health)
    overview = queries.cached("/v1/mesh/overview", cluster.Overview)
    if overview is None:
        return
    analysis = queries.cached("/v1/resources/analysis", tuple) or ()
    egress = yield from queries.read_if_available("services", "/v1/mesh/egress", traffic.ObservedEgress)
    denied = workloads.denied_pairs(egress, datetime.now(UTC)) if egress else set()

    @cache
    def rules_of(caller: str) -> list[workloads.Rule]:
        shape = dict[str, list[workloads.Rule]]
        return (queries.optional("/v1/connect/intentions/match", shape, by="source", name=caller) or {}).get(caller, [])

    history = queries.optional("/v1/mesh/traffic", Traffic, window=str(traffic.BLOCKED_AGE_MAX.seconds))
    recent = history.edges if history else ()
    for caller, callee in _denied_by_workloads(queries, recent):
        if workloads.create_flag(rules_of(caller), callee) is not None:
            denied.add((caller, callee))

    def look(metrics: Traffic) -> Iterator[Finding]:
        yield from check_denied_requests(metrics)
        if queries.is_here:
            yield from check_sidecar_ports(queries, metrics.failing_instances)
        yield from cluster.check_not_listening(metrics, overview)
        yield from check_exports(metrics.export_failures, node)
        yield from check_issuers(metrics.key_failures, node)
        forbidden = set(_forbidden_and_stopped(queries, metrics)) - denied
        yield from workloads.check_missing_intentions(forbidden, rules_of)
        of_traffic = traffic.check_traffic(
            metrics,
            overview,
            analysis,
            queries.sample,
            queries.failing_hop,
            queries.terminating_gateways,
            queries.instances,
            queries.routes,
            denied | forbidden,
        )
        known = {fold(service.name) for service in overview.services}
        for finding in of_traffic:
            known.add(fold(finding.name))
            yield finding
        yield from check_overload(metrics)
        # The longer window keeps the finding open between the calls of a quiet site, while the caller can repeat them.
        missing = (edge for edge in recent if fold(edge.source) in known and fold(edge.destination) not in known)
        earlier = [edge for edge in missing if edge.failed and _may_still_call(queries, edge.source, edge.destination)]
        yield from workloads.check_missing_instances((*metrics.edges, *earlier), known, queries.terminating_gateways)

    def with_corrections(metrics: Traffic) -> Iterator[Finding]:
        registered = {fold(service.name) for service in overview.services}
        missing = [
            edge
            for edge in metrics.edges
            if is_service_label(edge.destination) and fold(edge.destination) not in registered
        ]
        is_upstream = partial(_is_upstream, queries)
        return workloads.with_corrected_upstreams(look(metrics), missing, is_upstream, datetime.now(UTC))

    yield from workloads.check_missing_intentions(denied, rules_of)
    yield from queries.evaluate("services", "/v1/mesh/traffic", Traffic, with_corrections)
    if egress:
        yield from traffic.check_egress(egress, datetime.now(UTC))


def _denied_by_workloads(queries: AgentQueries, edges: Iterable[EdgeRow]) -> Iterator[tuple[str, str]]:
    """Yield the pairs whose calls to or from this host's workloads were denied, and still would be."""
    enrolled = queries.optional("/v1/agent/workloads", WorkloadList)
    local = {one.service for one in enrolled.workloads} if enrolled else set()
    for edge in edges:
        if edge.denied and local & (ends := {edge.source, edge.destination}) and all(map(is_service_label, ends)):
            pair = {"source": edge.source, "destination": edge.destination}
            if queries.optional("/v1/connect/intentions/check", dict, **pair) == {"Allowed": False}:
                yield edge.source, edge.destination


def _forbidden_and_stopped(queries: AgentQueries, metrics: Traffic) -> Iterator[tuple[str, str]]:
    """Yield the pairs whose calls have stopped and would be denied, if the caller is a suspect or a rule stopped them.

    Otherwise, the intention may have been removed because the calls had ended.
    """
    suspects = {suspect.service for suspect in metrics.suspects}
    for row in metrics.stopped:
        is_by_rule = row.change and datetime.now(UTC) - row.since < traffic.BLOCKED_AGE_MAX
        if (row.source in suspects or is_by_rule) and all(map(is_service_label, (row.source, row.destination))):
            pair = {"source": row.source, "destination": row.destination}
            if queries.optional("/v1/connect/intentions/check", dict, **pair) == {"Allowed": False}:
                yield row.source, row.destination


def _check_kubernetes(queries: AgentQueries) -> Iterator[Finding]:
    only_findings = {"node-meta": f"{FINDINGS_KEY}:true"}
    stored = queries.optional("/v1/health/state/warning", tuple[kubernetes.StoredFinding, ...], **only_findings)
    return kubernetes.check_kubernetes(stored or ())


def _check_catalog(queries: AgentQueries, own: cluster.AgentSelf) -> Iterator[Finding]:
    services = queries.cached("/v1/agent/services", dict) or {}
    if local := [key for key, service in services.items() if SUPERSEDED_KEY not in (service.get("Meta") or {})]:
        path = f"/v1/catalog/node/{segment(own.debug_config.get('NodeName', ''))}"
        response_type: Any = cluster.CatalogNode | None

        def look(node: cluster.CatalogNode | None) -> Iterator[Finding]:
            if not any(cluster.check_catalog(node, local)):
                return
            # A deployment may have removed an instance since the agent's list was read.
            current = queries.optional("/v1/agent/services", dict)
            yield from cluster.check_catalog(node, (key for key in local if current is None or key in current))

        yield from queries.evaluate("services", path, response_type, look)


def _check_https(own: cluster.AgentSelf, now: datetime) -> Iterator[Finding]:
    """Check the expiry of the certificate that the HTTPS listener serves, which may differ from the file on disk."""
    for address in (own.debug_config.get("HTTPSAddrs") or [])[:1]:
        try:
            yield cluster.check_https(certificate_end(address.removeprefix("tcp://")), now)
        except (OSError, ValueError) as error:
            yield Finding.of(kinds.HTTPS_NOT_CHECKED, f"not checked: {error}")


def certificate_end(address: str) -> datetime:
    """Return the expiry time of the TLS certificate served at `host:port`. Raise OSError on failure."""
    host, port = split_address(address, default_port=0) or ("", 0)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE  # only the expiry date is read
    wanted = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host)
    with socket.create_connection((wanted, port), timeout=_RESPONSE_S) as plain, context.wrap_socket(plain) as shown:
        certificate = shown.getpeercert(binary_form=True)
    return load_der_x509_certificate(certificate or b"").not_valid_after_utc
