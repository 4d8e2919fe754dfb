"""Findings of `mesh check` about an agent's connection to its cluster: joining, the leader and subscriptions."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

import msgspec

from agent.cluster.gossip.servers import CLUSTER_TAG, JOIN_TOKEN_ADVICE, REPLICA_TAG, SERVER_ROLE
from agent.diagnosis.checks.cluster import AgentSelf, Member, check_leader, list_names
from mesh.diagnosis import kinds
from mesh.diagnosis.causes import Cause
from mesh.diagnosis.finding import Finding
from mesh.diagnosis.objects import node_refs
from mesh.ipv6 import bracketed

_ALIVE, _FAILED = 1, 4
_REASONS_MAX: Final = 3  # of a join, which has one for each address
# The description of a failed join and its fix, by its cause.
_JOIN_CAUSES: Final[dict[str | None, tuple[str, str]]] = {
    Cause.GOSSIP_KEY: (
        "its gossip key differs from the cluster's",
        "set `encrypt` to the key that `mesh keyring -list` shows on a member, move serf/*.keyring out of this agent's "
        "data directory, and restart it",
    ),
    Cause.WRONG_DATACENTER: (
        "it is configured for another datacenter",
        "set `datacenter` to that of the cluster and restart the agent; servers of two datacenters use retry_join_wan",
    ),
    Cause.WAN_PORT: (
        "retry_join has a WAN port",
        "use the LAN gossip port (8301) in retry_join, and restart the agent",
    ),
    Cause.JOIN_REJECTED: (
        "a member rejects it",
        "correct what the member reports, or correct retry_join, and restart the agent",
    ),
    None: (
        "no agent responds at its join addresses",
        "start the agents there and check that this host reaches their gossip port, or correct retry_join and restart",
    ),
}


class Gauge(msgspec.Struct, rename="pascal", frozen=True):
    """A gauge in /v1/agent/metrics."""

    name: str
    value: float


class Metrics(msgspec.Struct, rename="pascal", frozen=True):
    """The response of /v1/agent/metrics."""

    gauges: tuple[Gauge, ...]


class RaftServer(msgspec.Struct, rename="pascal", frozen=True, kw_only=True):
    """A server in /v1/operator/raft/configuration."""

    node_id: str = msgspec.field(name="ID")
    address: str
    voter: bool


class RaftConfiguration(msgspec.Struct, rename="pascal", frozen=True, kw_only=True):
    """The response of /v1/operator/raft/configuration."""

    servers: tuple[RaftServer, ...]


def check_connection(
    own: AgentSelf | None, members: Sequence[Member], leader: str | None, raft: Sequence[RaftServer] = ()
) -> Iterator[Finding]:
    """Check that the agent has joined a cluster that has a leader, and name the cause if not.

    `leader` is "" if the cluster has no leader, and None if no server responded. `own` is None and `members` is empty
    if the token may not read them. `raft` is the Raft configuration that a server has, if it is known.
    """
    join = own.stats.get("join", {}) if own else {}
    is_installed = own is None or own.is_installed
    if revocation := join.get("revocation"):
        rejoin = _join_advice("server", is_installed=is_installed)
        fix = f"stop this agent; to use the host again, move its data directory elsewhere, and {rejoin} of that cluster"
        yield Finding.of(kinds.SERVER_REVOKED, revocation, fix)
        return
    if local := list(check_own_host(join, is_installed=is_installed)):
        yield from local
        if not leader:
            yield Finding.of(kinds.NO_LEADER, "no leader is known", f"fix this host's {local[-1].name} first")
        return
    if advice := join.get("founding_advice"):
        yield Finding.of(kinds.AWAITS_CLUSTER, "this server waits for an existing cluster, and founds no other", advice)
    is_among_new_servers = advice and len(members) > 1 and not any(CLUSTER_TAG in one.tags for one in members)
    if not leader and (step := join.get("next_step")):
        kind = kinds.JOIN_NEEDS_APPROVAL if join["cause"] == Cause.NEEDS_APPROVAL else kinds.OTHER_CLUSTER
        yield Finding.of(kind, join["last_error"], step)
    elif not leader and is_among_new_servers and join["last_error"]:
        yield _check_join(join["last_error"], join["cause"], has_leader=False)
    if not leader and (join.get("next_step") or is_among_new_servers):
        yield Finding.of(kinds.NO_LEADER, "no leader is known", "make this agent join its cluster")
        return
    yield from _check_identities(own, members)
    servers = [one for one in members if one.tags.get("role") == SERVER_ROLE]
    error = join.get("last_error", "")
    # A single server that works is only at fault if it is configured to join others.
    is_meant_to_join = not leader or bool(own and own.debug_config.get("RetryJoinLAN"))
    has_joined = bool(own and own.stats.get("certificate", {}).get("is_given") == "false")
    if leader is None and members and not servers and has_joined and join.get("cause", "") in ("", Cause.OTHER):
        reasons = f" ({_first_reasons(error)})" if error else ""
        text = f"all servers are down or unreachable from this host{reasons}; the agent keeps trying"
        fix = "start a server, or restore the network to it; if its address has changed, run `mesh join ADDRESS`"
        yield Finding.of(kinds.NO_SERVER, text, fix)
        return
    if error and is_meant_to_join and len(members) <= 1:
        if own and own.stats.get("serf_lan", {}).get("linked"):
            text = f"this agent cannot join, because no server accepts its heartbeats ({error})"
            fix = "check that a server runs there, or add a server's RPC address to retry_join and restart the agent"
            yield Finding.of(kinds.JOIN_FAILED, text, fix)
        elif join.get("cause") == Cause.GOSSIP_KEY and join.get("has_gossip_key") == "false":
            text = "this agent cannot join with an address alone, because the cluster encrypts gossip"
            yield Finding.of(kinds.JOIN_FAILED, text, JOIN_TOKEN_ADVICE, level="warning" if leader else "failure")
        else:
            yield _check_join(error, join.get("cause", ""), has_leader=bool(leader))
        if not leader:
            yield Finding.of(kinds.NO_LEADER, "no leader is known", "make this agent join its cluster")
            return
    if leader is None and join.get("rejected") == "true":
        text = "the servers reject this agent's certificate, for example because it was revoked or has expired"
        rejoin = _join_advice(is_installed=is_installed)
        rejoin = rejoin if is_installed else f"move agent-identity.json out of its data directory, and {rejoin}"
        fix = f"see the reason with `mesh monitor`; to readmit a revoked client, {rejoin}"
        yield Finding.of(kinds.AGENT_REJECTED, text, fix)
    elif leader is None:
        yield _check_no_server(servers, is_alone=len(members) == 1, is_known=bool(members), is_installed=is_installed)
    elif leader or not servers:
        yield check_leader(leader)
    else:
        candidates = [one for one in servers if one.tags.get(REPLICA_TAG) != "1"]
        text, fix = _why_no_leader(candidates, _voters(servers, raft), is_installed=is_installed)
        yield Finding.of(
            kinds.NO_LEADER, f"no leader, so writes fail: {text}", fix, *node_refs(_names(servers, _FAILED))
        )


def _join_advice(role: str = "client", *, is_installed: bool) -> str:
    if is_installed:
        return f"run here what `mesh join-token create -role {role} -command` prints on a server"
    return f"start this agent with the -join-token that `mesh join-token create -role {role}` prints on a server"


def check_own_host(join: Mapping[str, str], *, is_installed: bool = True) -> Iterator[Finding]:
    if address := join.get("missing_address"):
        text = f"this host does not have its cluster address {address}, so only calls within the host work"
        change = "run `mesh join -address NEW`" if is_installed else "restart the agent with -bind NEW"
        fix = f"bring up the VPN or interface that has it; if it has changed for good, {change}"
        yield Finding.of(kinds.ADDRESS_MISSING, text, fix)
    if suspension := join.get("suspension"):
        yield Finding.of(kinds.SERVER_SUSPENDED, suspension, "free up space there; the server resumes by itself")


def without_effects(found: list[Finding]) -> list[Finding]:
    """Drop the findings that blame a firewall or other hosts for what another failure explains."""
    causes = {finding.check for finding in found if finding.level == "failure"}
    return [finding for finding in found if causes.isdisjoint(finding.check.effect_of)]


def check_datacenter_name(members: Sequence[Member], wan_members: Sequence[Member]) -> Iterator[Finding]:
    """Check that no other cluster in the WAN pool has this datacenter's name."""
    datacenters = {one.tags.get("dc") for one in members}
    clusters = {"", *(one.tags.get(CLUSTER_TAG, "") for one in members)}
    if clusters == {""}:  # a server that has lost its data belongs to no cluster, and sees its former peers there
        return
    namesakes = [one for one in wan_members if one.status == _ALIVE and one.tags.get("dc") in datacenters]
    if others := sorted(one.name for one in namesakes if one.tags.get(CLUSTER_TAG, "") not in clusters):
        text = f"another cluster has this datacenter's name, so remote calls may fail: {list_names(others)}"
        fix = (
            "if a server has lost its data and founded the newer cluster, move its data directory elsewhere and start "
            "it with a -retry-join to the older one; a separate cluster must be created with its own `datacenter`"
        )
        yield Finding.of(kinds.DATACENTER_NAME_TAKEN, text, fix, *node_refs(others))


def _check_identities(own: AgentSelf | None, members: Sequence[Member]) -> Iterator[Finding]:
    if own and own.stats.get("join", {}).get("name_taken") == "true":
        text = "this agent is not a member, because another node has its name"
        yield Finding.of(kinds.NODE_NAME_TAKEN, text, "restart this agent with a unique node_name")
    by_id: dict[str, list[str]] = {}
    for one in members:
        if one.status == _ALIVE and one.tags.get("id"):
            by_id.setdefault(one.tags["id"], []).append(one.name)
    for node_id, names in by_id.items():
        if len(names) > 1:
            text = f"{list_names(sorted(names))} have the same node ID, as after cloning a disk"
            fix = "delete node-id in the data directory of each clone, and restart its agent"
            yield Finding.of(kinds.NODE_ID_SHARED, text, fix, *node_refs(names), qualifier=node_id)


def _first_reasons(error: str) -> str:
    return "; ".join(error.split("; ")[:_REASONS_MAX])


def _check_join(error: str, sent: str, *, has_leader: bool) -> Finding:
    cause, fix = _JOIN_CAUSES.get(sent, _JOIN_CAUSES[None])
    text = f"this agent cannot join, because {cause} ({_first_reasons(error)})"
    if has_leader:
        text += "; it leads a cluster of its own"
        fix += "; if it is the only server, remove retry_join"
    return Finding.of(kinds.JOIN_FAILED, text, fix, level="warning" if has_leader else "failure")


def _check_no_server(servers: Sequence[Member], *, is_alone: bool, is_known: bool, is_installed: bool) -> Finding:
    alive, failed = _names(servers, _ALIVE), _names(servers, _FAILED)
    if alive:
        ports = ", ".join(sorted({one.tags.get("port", "8300") for one in servers}))
        text = f"{list_names(alive)}: alive in gossip, but this agent gets no response on the server port ({ports})"
        fix = (
            f"run `mesh check` on {alive[0]}; if the cluster requires certificates, restart this "
            "agent with a join token"
        )
    elif failed:
        text = f"all servers are down or unreachable from this host: {list_names(failed)}"
        fix = (
            f"start the agent on {list_names(failed)}, or restore the network to it; if the cluster was "
            f"restored with new keys, {_join_advice(is_installed=is_installed)}"
        )
    elif is_alone:
        text = "this client agent has not joined a cluster, so it knows no server"
        fix = f"{_join_advice(is_installed=is_installed)}, or set retry_join"
    else:
        text = "the gossip pool has no server" if is_known else "this agent cannot reach any server"
        fix = "start the servers, and check that retry_join lists them"
    return Finding.of(kinds.NO_SERVER, text, fix, *node_refs((*alive, *failed)))


def _voters(servers: Sequence[Member], raft: Sequence[RaftServer]) -> list[Member]:
    """Return the voters. One whose ID gossip does not know is failed, and is named by its address."""
    if raft:
        by_id = {one.tags.get("id"): one for one in servers}
        return [by_id.get(one.node_id) or Member(one.address, _FAILED, {}) for one in raft if one.voter]
    with_data = (one for one in servers if one.tags.get(CLUSTER_TAG) and one.tags.get(REPLICA_TAG) != "1")
    return [one for one in with_data if one.status in (_ALIVE, _FAILED)]


def _recovery(survivors: Sequence[Member], *, is_installed: bool) -> str:
    """Return the step after a lost quorum. `mesh operator raft recover` can restart only an installed agent."""
    if not survivors:
        return "restore a backup"
    names = list_names(_names(survivors, _ALIVE))
    if len(survivors) > 1:
        return f"stop {names}, list them in raft/peers.json on each, and start them"
    if is_installed:
        return f"run `mesh operator raft recover` on {names}"
    tags = survivors[0].tags
    entry = f"the id {tags.get('id')} and the address {bracketed(survivors[0].addr)}:{tags.get('port')}"
    return f"stop {names}, list only it in raft/peers.json in its data directory, with {entry}, and start it"


def _why_no_leader(servers: Sequence[Member], voters: Sequence[Member], *, is_installed: bool) -> tuple[str, str]:
    """Return the cause and the fix for a cluster without a leader, given its servers other than read replicas."""
    failed = _names(servers, _FAILED)
    if not any(one.tags.get(CLUSTER_TAG) for one in servers) and not (failed or voters):  # no server has Raft state
        expected = {one.name: one.tags["expect"] for one in servers if one.status == _ALIVE and "expect" in one.tags}
        if not expected:
            return "no server sets bootstrap_expect", "restart the servers with -bootstrap-expect=NUMBER_OF_SERVERS"
        if len(set(expected.values())) > 1:
            values = list_names([f"{count} on {name}" for name, count in sorted(expected.items())])
            return f"bootstrap_expect differs: {values}", "restart the servers with the same bootstrap_expect"
        count = next(iter(expected.values()))
        if count.isdecimal() and len(expected) < int(count):
            text = f"bootstrap_expect is {count}, but only {len(expected)} joined: {list_names(sorted(expected))}"
            return text, (
                f"in a new cluster, start the other servers with -bootstrap-expect={count} and a -retry-join to these; "
                "if they already run and this host has lost its data, run `mesh join ADDRESS` here with one of them"
            )
    alive, down = _names(voters, _ALIVE), sorted(one.name for one in voters if one.status != _ALIVE)
    if down and len(down) >= len(alive):
        text = f"quorum is lost, because {len(down)} of {len(voters)} voters are down: {list_names(down)}"
        if new := sorted({*_names(servers, _ALIVE)} - {*alive}):
            text += f"; {list_names(new)} cannot vote until a leader adds them"
        recovery = _recovery([one for one in voters if one.status == _ALIVE], is_installed=is_installed)
        return text, f"start the agent on {list_names(down)}; if that is impossible, {recovery}"
    text = f"the running servers ({list_names(_names(servers, _ALIVE))}) have not elected one"
    recovery = "run `mesh operator raft recover` on the last one" if is_installed else "write raft/peers.json"
    return text, (
        "an election takes seconds; if this lasts, start missing servers and run `mesh check` on each. If most voters "
        f"are lost for good, {recovery}"
    )


def _names(members: Sequence[Member], status: int) -> list[str]:
    return sorted(one.name for one in members if one.status == status)


def check_subscriptions(metrics: Metrics) -> Iterator[Finding]:
    """Check that a client agent's subscription stream is current. Yield nothing for an agent that has none."""
    for gauge in metrics.gauges:
        if not gauge.name.endswith(".subscriptions.current"):  # the host name may follow the prefix
            continue
        if gauge.value:
            yield Finding.of(kinds.SUBSCRIPTIONS_OK, "the stream from the servers is current")
        else:
            text = "the stream from the servers is down or stale, so sidecars and DNS on this host may miss changes"
            fix = (
                "it reconnects within seconds; if this lasts, look for the cause with `mesh monitor`, "
                "such as limits.rpc_max_conns_per_client at port 8300 of the servers"
            )
            yield Finding.of(kinds.SUBSCRIPTIONS_STALE, text, fix)
