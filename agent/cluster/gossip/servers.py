"""The gossip tags of agents, and the server list that each agent builds from them."""

import random
from collections.abc import Callable, Iterable, Mapping

import msgspec
import trio

from agent.cluster.gossip.rejected_members import RejectedMembers
from agent.cluster.gossip.security_tags import own_intention_policy
from agent.system.net.addresses import Address, split_address
from agent.system.reconnection import Reconnection
from agent.system.tasks.subscribers import Subscribers
from agent.system.version import VERSION
from mesh.agent_levels import AGENT_LEVEL, PREVIOUS, OlderAgents
from mesh.diagnosis.causes import Cause, Caused
from mesh.gossip.events import GossipEvent, MemberFailed, MemberJoined, MemberLeft, MemberReaped, MemberUpdated
from mesh.gossip.members import Member
from mesh.model.duration import format_duration, parse_duration_ns
from mesh.model.formats import LEVEL
from mesh.model.intentions.intention import IntentionAction
from mesh.names import is_node_name

SERVER_ROLE = "consul"  # Consul's own values: `consul members` and Serf tools read them
CLIENT_ROLE = "node"
VERSION_TAG = "mesh"  # the Mesh version; `build` holds the Consul API version, which clients parse
LEVEL_TAG = "level"  # the agent level (mesh.agent_levels)
OLDEST_TAG = "oldest"  # WAN pool only: the lowest level of the agents that get the primary's entries from this server
FORMATS_TAG = "formats"  # servers: the supported log format level (mesh.model.formats)
CLUSTER_TAG = "cid"  # servers: the ID of the cluster that their Raft log belongs to
RETENTION_TAG = "rc_tm"  # clients: how long they stay listed after failing or leaving, as a Go duration
TLS_TAG = "tls"  # TLS mode on the server port: ENCRYPTED or CERTIFIED
PIN_TAG = "key"  # the pin of the public key that the agent presents on the server port
ENVOY_TAG = "envoy"  # present while an Envoy owns a proxy of the host
CLOCK_TAG = "clock"  # the seconds by which the host's clock is behind the cluster's time; absent if it is right
REPLICA_TAG = "read_replica"  # servers: "1" on a read replica
NOTIFY_TAG = "notify"  # see `mesh.diagnosis.notifications`
_NONVOTER_TAG = "nonvoter"  # Consul sets both tags
PEERING_PORT_TAG = "grpc_tls_port"  # servers: the port on which they accept peers, once they listen
EXTERNAL_TAG = "ext"  # servers: the RPC address for agents outside their network, as host:port
LINKS_TAG = "links"  # servers: "1" while they know linked members (mesh.gossip.links)
UNCHECKED_TAG = "unchecked"  # servers: "1" from a start without data until the check before an upgrade has passed
STAGE_TAG = "stage"  # the `Stage` that the agent has reached; present only while its cluster closes
ENCRYPTED, CERTIFIED = "1", "2"
WAN_PORT_TAG = "wan_join_port"  # LAN pool only: a server's WAN gossip port, or 0 if WAN gossip is disabled
WAN_POOL = "*"  # the name of the WAN pool in a greeting, which no datacenter has
# For an agent without a gossip key, which `mesh join` therefore has not set up.
JOIN_TOKEN_ADVICE = "restart this agent with the -join-token that `mesh join-token create` prints on a server"


class ServerMember(msgspec.Struct, frozen=True):
    """A server as its gossip tags describe it. `address` is the IP address and port of its RPC listener."""

    name: str
    node_id: str
    datacenter: str
    address: Address
    expect: int  # bootstrap-expect; 0 when it was not given
    alive: bool
    left: bool
    version: str = ""  # the Consul API version
    formats: int = 0  # the highest log format level that it supports
    cluster_id: str = ""  # empty if the server does not advertise one
    tls: str = ""  # see TLS_TAG
    pin: str = ""  # see PIN_TAG
    intention_policy: IntentionAction | None = None  # the default intention policy in its configuration
    is_replica: bool = False  # configured as a read replica
    peering_port: int = 0  # 0 while it does not listen for peers
    oldest_level: int = 0  # see OLDEST_TAG; 0 if it does not report one
    external_address: Address | None = None  # see EXTERNAL_TAG


def server_tags(
    *, datacenter: str, node_id: str, rpc_port: int, expect: int, build: str, is_replica: bool = False
) -> dict[str, str]:
    """Return a server's gossip tags, with Consul's tag names. A read replica does not advertise `expect`."""
    tags = {"role": SERVER_ROLE, "port": str(rpc_port), "raft_vsn": "3", FORMATS_TAG: str(LEVEL)}
    if is_replica:
        tags[REPLICA_TAG] = tags[_NONVOTER_TAG] = "1"
    elif expect:
        tags["expect"] = str(expect)
        if expect == 1:
            tags["bootstrap"] = "1"
    return tags | _common_tags(datacenter, node_id, build)


def client_tags(*, datacenter: str, node_id: str, build: str, retention_s: float = 0.0) -> dict[str, str]:
    """Return a client agent's gossip tags.

    If `retention_s` is nonzero, the tags ask other members to keep this agent listed for that many seconds after it
    fails or leaves.
    """
    own = {RETENTION_TAG: format_duration(retention_s)} if retention_s else {}
    return {"role": CLIENT_ROLE} | _common_tags(datacenter, node_id, build) | own


def retention_s(tags: Mapping[str, str]) -> float:
    """Return how many seconds a member asks to stay listed after it fails or leaves, or 0 if unspecified."""
    try:
        return max(0.0, parse_duration_ns(tags.get(RETENTION_TAG, "0")) / 1e9)
    except ValueError:
        return 0.0


def agent_level(tags: Mapping[str, str]) -> int | None:
    """Return a member's level, 0 if it advertises none, or None if it is not a Mesh agent, but Serf's or Consul's."""
    is_mesh = LEVEL_TAG in tags or tags.get("build", "").endswith(":mesh")
    return _number(tags.get(LEVEL_TAG, "")) if is_mesh else None


def is_too_old(tags: Mapping[str, str]) -> bool:
    """Return whether the tags are those of a Mesh agent that is older than `PREVIOUS`."""
    level = agent_level(tags)
    return level is not None and level < PREVIOUS.level


def release_problem(name: str, tags: Mapping[str, str]) -> str:
    """Return the reason to reject a member that is too old, or "" to admit it."""
    if not is_too_old(tags):
        return ""
    release = f"Mesh {tags[VERSION_TAG]}" if VERSION_TAG in tags else f"a release before {PREVIOUS.name}"
    text = f"{name} runs {release}, which is too old for Mesh {VERSION}; install {PREVIOUS.name} on it first"
    return Caused(text, Cause.JOIN_REJECTED)


def _common_tags(datacenter: str, node_id: str, build: str) -> dict[str, str]:
    return {
        "dc": datacenter,
        "id": node_id,
        "segment": "",
        "vsn": "2",
        "vsn_min": "2",
        "vsn_max": "3",
        "build": f"{build}:mesh",
        VERSION_TAG: VERSION,
        LEVEL_TAG: str(AGENT_LEVEL),
    }


def other_datacenter(datacenter: str) -> Callable[[str, Mapping[str, str]], str]:
    """Return a function that decides, from a member's name and tags, whether the member may join the LAN pool.

    The function rejects members of other datacenters and members of a WAN pool. It returns the reason for a rejection,
    or "" to admit the member.
    """

    def problem(name: str, tags: Mapping[str, str]) -> str:
        theirs = tags.get("dc", datacenter)
        if theirs != datacenter:
            return Caused(f"Member '{name}' part of wrong datacenter '{theirs}'", Cause.WRONG_DATACENTER)
        if tags.get("role") == SERVER_ROLE and WAN_PORT_TAG not in tags:
            text = f"this port is for LAN pools, and '{name}' is in a WAN pool; specify the WAN port, or omit -wan"
            return Caused(text, Cause.WAN_PORT)
        return ""

    return problem


def parse_server(member: Member, datacenter: str) -> ServerMember | None:
    """Return the server that a gossip member's tags describe.

    Returns None if the tags are invalid or the member is not a server of `datacenter`.
    """
    tags = member.tags
    if tags.get("role") != SERVER_ROLE or tags.get("dc") != datacenter or not is_node_name(tags.get("id", "")):
        return None
    port = tags.get("port", "")
    # Validate the port here. Otherwise an invalid one would fail only when it is dialled.
    if not (port.isascii() and port.isdigit() and len(port) <= 5 and 0 < int(port) < 65536):
        return None
    return ServerMember(
        name=member.name,
        node_id=tags["id"],
        datacenter=datacenter,
        address=(member.address, int(port)),
        expect=_number(tags.get("expect", "")),
        alive=member.status == "alive",
        left=member.status in ("left", "leaving"),
        version=tags.get("build", "").partition(":")[0],
        formats=_number(tags.get(FORMATS_TAG, "")),
        cluster_id=tags.get(CLUSTER_TAG, ""),
        tls=tags.get(TLS_TAG, ""),
        pin=tags.get(PIN_TAG, ""),
        intention_policy=own_intention_policy(tags),
        is_replica=tags.get(REPLICA_TAG) == "1",
        peering_port=peering_port if (peering_port := _number(tags.get(PEERING_PORT_TAG, ""))) < 65536 else 0,
        oldest_level=_number(tags.get(OLDEST_TAG, "")),
        external_address=split_address(tags.get(EXTERNAL_TAG, "")),
    )


def is_own_address(host: str, seeds: Iterable[str]) -> bool:
    """Return whether `host` is the address at which one of the servers gossips."""
    return any(address[0] == host for address in filter(None, map(split_address, seeds)))


def _number(text: str) -> int:
    return int(text[:6]) if text.isascii() and text.isdigit() else 0


class ServerList:
    """The datacenter's servers as known from gossip, and the one that a client agent currently prefers.

    The order is random, to spread clients over the servers. A server that fails moves to the end.
    """

    def __init__(self, datacenter: str, rng: random.Random) -> None:
        self.datacenter = datacenter
        self.upgrade_changes = Subscribers[[]]()  # notified when `oldest_level` changes
        self.rejected = RejectedMembers()
        self.reconnection = Reconnection()
        self._home = ""
        self._older: set[str] = set()  # the names of the agents of PREVIOUS
        self._rng = rng
        self._by_id: dict[str, ServerMember] = {}
        self._order: list[str] = []  # IDs of live servers, the preferred one first
        self._successors: dict[str, str] = {}  # old ID -> new ID, for servers that were rebuilt
        self._changed = trio.Event()
        self._subscribers: list[Callable[[], None]] = []
        self.serves: Callable[[ServerMember], bool] = lambda server: True
        """Predicate: the server belongs to this agent's cluster, or to none yet. No other server is preferred."""

    def subscribe(self, callback: Callable[[], None]) -> None:
        """Register a callback to run whenever a server joins, is updated, fails, leaves or is removed."""
        self._subscribers.append(callback)

    def handle_event(self, event: GossipEvent) -> None:
        """Add, update or remove a server according to a gossip membership event, then notify subscribers.

        Events about client agents notify nobody, because a large cluster has many and subscribers may be costly.
        """
        self.rejected.handle_event(event)
        count, server = len(self._by_id), None
        match event:
            case MemberJoined(member) | MemberUpdated(member) | MemberFailed(member) | MemberLeft(member):
                is_present = member.status != "left" and member.tags.get("dc", self.datacenter) == self.datacenter
                self._set_older(member.name, is_older=is_present and agent_level(member.tags) == PREVIOUS.level)
                server = parse_server(member, self.datacenter)
                self._forget_other_ids(member.name, None if server is None else server.node_id)
                if server is not None:
                    self._put(server)
            case MemberReaped(member):
                self._set_older(member.name, is_older=False)
                self._forget_other_ids(member.name, None)
        if server is None and len(self._by_id) == count:
            return
        self._changed.set()
        self._changed = trio.Event()
        for callback in self._subscribers:
            callback()

    @property
    def oldest_level(self) -> int:
        """The lowest level of the servers and clients that have not left. A failed agent's workers may still serve."""
        return PREVIOUS.level if self._older else AGENT_LEVEL

    def older_agents(self) -> list[OlderAgents]:
        """Return the agents of `PREVIOUS` as one item, or no item if there are none."""
        return [OlderAgents(name=min(self._older), count=len(self._older))] if self._older else []

    def _set_older(self, name: str, *, is_older: bool) -> None:
        before = self.oldest_level
        if is_older:
            self._older.add(name)
        else:
            self._older.discard(name)
        if self.oldest_level != before:
            self.upgrade_changes.tell()

    def _put(self, server: ServerMember) -> None:
        known = self._by_id.get(server.node_id)
        if known is not None and known.name != server.name and known.alive and not server.alive:
            return  # the host was renamed: ignore the failure of its old name
        self._by_id[server.node_id] = server
        self._successors.pop(server.node_id, None)
        if not server.alive:
            self._order = [node_id for node_id in self._order if node_id != server.node_id]
        elif server.node_id not in self._order:
            self._order.insert(self._rng.randint(0, len(self._order)), server.node_id)

    def _forget_other_ids(self, name: str, keep: str | None) -> None:
        # A rebuilt host keeps its name but has a new ID.
        for node_id in [one.node_id for one in self._by_id.values() if one.name == name and one.node_id != keep]:
            del self._by_id[node_id]
            if keep is not None:
                self._successors[node_id] = keep
            self._order = [other for other in self._order if other != node_id]

    def get(self, node_id: str) -> ServerMember | None:
        """Return the server with this node ID, even if it has failed or left. Return None if the ID is unknown."""
        return self._by_id.get(node_id)

    def at(self, address: Address) -> ServerMember | None:
        """Return the server with this RPC address, or None if there is none. If several match, prefer a live one."""
        found = [server for server in self._by_id.values() if server.address == address]
        return next((server for server in found if server.alive), found[0] if found else None)

    def successor(self, node_id: str) -> str | None:
        """Return the new node ID of a server that was rebuilt with the same name and formerly had the ID `node_id`.

        Returns None if no such replacement is known.
        """
        return self._successors.get(node_id)

    def all(self) -> tuple[ServerMember, ...]:
        """Return all known servers, alive or not, sorted by ID."""
        return tuple(self._by_id[node_id] for node_id in sorted(self._by_id))

    def preferred(self) -> ServerMember | None:
        """Return the server to send requests to, or None if no server is available."""
        return next((server for server in map(self._by_id.__getitem__, self._order) if self.serves(server)), None)

    def report_failure(self, server: ServerMember) -> None:
        """Record that `server` did not respond. If it is the preferred server, move it to the end of the list."""
        preferred = self.preferred()
        if preferred is not None and preferred.node_id == server.node_id:
            self._order.remove(server.node_id)
            self._order.append(server.node_id)

    def rebalance(self) -> None:
        """Shuffle the servers, so that clients spread out again after servers join or leave."""
        self._rng.shuffle(self._order)
        self.set_home(self._home)

    def set_home(self, node_id: str) -> None:
        """Prefer this server now and after each `rebalance`, or no particular one if `node_id` is empty."""
        self._home = node_id
        self._order.sort(key=lambda other: other != node_id)

    async def changed(self) -> None:
        """Wait for the next change to the list."""
        await self._changed.wait()
