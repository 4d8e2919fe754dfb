"""The members that an upgrade would leave behind, and the members as a stopped or new server finds them."""

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import msgspec
import trio

from agent.cluster.gossip.keyring_file import KeyringFile
from agent.cluster.gossip.last_run import saved_peers
from agent.cluster.gossip.servers import OLDEST_TAG, SERVER_ROLE, UNCHECKED_TAG, VERSION_TAG, agent_level, is_too_old
from agent.cluster.gossip.streams import GossipStreams
from agent.common.config import AgentConfig
from agent.upgrade.change import Change, format_names
from mesh.agent_levels import PREVIOUS
from mesh.errors import ProtocolError, Unreachable
from mesh.gossip.config import GossipConfig
from mesh.gossip.keyring import NONCE_BYTES, Keyring
from mesh.gossip.members import STATUS_NUMBERS, Member
from mesh.gossip.messages import NodeState, NodeStateEntry
from mesh.gossip.serf_messages import decode_tags
from mesh.gossip.stream import PushPull, StreamDecoder, encode_stream

_PEERS_MAX: Final = 8  # that a server calls, concurrently
_EXCHANGE_TIMEOUT_S: Final = 3.0
_INSTALL_FIRST: Final = f"install {PREVIOUS.name} there first"

TagsByName = Mapping[str, Mapping[str, str]]


class Members(msgspec.Struct, frozen=True, kw_only=True):
    """The gossip tags of the members that have not left, in this datacenter and in the WAN pool."""

    lan: TagsByName = {}
    wan: TagsByName = {}

    @property
    def has_upgraded_server(self) -> bool:
        """True if the upgrade of this datacenter has begun."""
        checked = (tags for tags in self.lan.values() if tags.get("role") == SERVER_ROLE and UNCHECKED_TAG not in tags)
        return any(map(is_upgraded, checked))

    def other_datacenters(self, own: str) -> TagsByName:
        return {name: tags for name, tags in self.wan.items() if tags.get("dc") != own}


def is_upgraded(tags: Mapping[str, str]) -> bool:
    return (agent_level(tags) or 0) > PREVIOUS.level


def older_members(members: Members, datacenter: str) -> Iterator[Change]:
    """Yield the agents that the upgraded servers would reject."""
    remote = members.other_datacenters(datacenter)
    by_version: dict[str, list[str]] = {}
    for name, tags in (*members.lan.items(), *remote.items()):
        if is_too_old(tags):
            by_version.setdefault(tags.get(VERSION_TAG, "an older release").partition(".dev")[0], []).append(name)
    for version, names in by_version.items():
        yield Change(
            kind="member",
            subject=format_names(names),
            text=f"runs {version}, and would be rejected",
            fix=f"{_INSTALL_FIRST}, or `mesh force-leave` a member that is permanently down",
        )
    for tags in remote.values():
        oldest = tags.get(OLDEST_TAG, "")
        if oldest.isdecimal() and int(oldest) < PREVIOUS.level and not is_too_old(tags):
            text = f"has agents that are older than {PREVIOUS.name}, and would be rejected"
            yield Change(kind="member", subject=f"datacenter {tags.get('dc')}", text=text, fix=_INSTALL_FIRST)


async def request_members(config: AgentConfig) -> Members:
    """Request the members from the peers of a stopped server's last run, without joining them."""
    lan, wan = [await _pool(config, pool, saved_peers(config.data_dir, pool)) for pool in ("local", "remote")]
    return Members(lan=lan, wan=wan)


async def members_after_join(config: AgentConfig, lan: Sequence[Member], wan: Sequence[Member]) -> Members:
    """Return the members that a new server knows, and those that it has rejected, which only older peers report."""

    async def complete(pool: str, known: Sequence[Member]) -> TagsByName:
        older = [(peer.address, peer.port) for peer in known if peer.status == "alive" and not is_upgraded(peer.tags)]
        own = {member.name: member.tags for member in known if member.status != "left"}
        return {**await _pool(config, pool, older), **own}

    return Members(lan=await complete("local", lan), wan=await complete("remote", wan))


async def _pool(config: AgentConfig, pool: str, peers: Sequence[tuple[str, int]]) -> TagsByName:
    gossip = config.gossip_lan if pool == "local" else config.gossip_wan
    keys = KeyringFile(config.keyring_folder, pool, config.gossip_key).keys
    return {node.name: decode_tags(node.meta) for node in await request_nodes(gossip, keys, peers)}


async def request_nodes(
    gossip: GossipConfig, keys: Sequence[bytes], peers: Sequence[tuple[str, int]]
) -> list[NodeStateEntry]:
    """Return the members that have not left, as the first of the peers to respond lists them, without joining."""
    keyring = Keyring(keys, partial(os.urandom, NONCE_BYTES)) if keys else None
    streams = GossipStreams(
        lambda: StreamDecoder(keyring=keyring, label=gossip.label, accepts_plain=gossip.accepts_plain)
    )
    nobody = PushPull(join=False, nodes=(), user_state=b"")
    request = encode_stream(nobody, keyring=None if gossip.sends_plain else keyring, label=gossip.label)
    found: list[NodeStateEntry] = []

    async def call(address: tuple[str, int]) -> None:
        with suppress(Unreachable, ProtocolError):
            if isinstance(reply := await streams.exchange(address, request, _EXCHANGE_TIMEOUT_S), PushPull):
                found.extend(node for node in reply.nodes if node.state != NodeState.LEFT)
                nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for address in peers[:_PEERS_MAX]:
            nursery.start_soon(call, address)
    return found


def members_in(lan: Sequence[Mapping[str, object]], wan: Sequence[Mapping[str, object]]) -> Members:
    """Convert the responses of `/v1/agent/members`."""

    def present(rows: Sequence[Mapping[str, object]]) -> TagsByName:
        members = msgspec.convert(rows, list[_Member])
        return {member.name: member.tags for member in members if member.status != STATUS_NUMBERS["left"]}

    return Members(lan=present(lan), wan=present(wan))


class _Member(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    name: str
    status: int
    tags: dict[str, str]
