"""The leader's test of a host that is about to join. It changes nothing, and does not use up the join token."""

import ipaddress
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import trio

from agent.cluster.gossip.driver import GossipDriver
from agent.common.config.values import AgentConfig, BackupSchedule, Ports
from agent.common.rpc.calls import JoinCheck, JoinCheckCall
from agent.server.ca.agent_authority import AgentAuthority
from mesh.errors import Refused
from mesh.gossip.messages import Ping, encode
from mesh.gossip.packet import PacketCodec
from mesh.model.catalog import VIRTUAL_NETWORK
from mesh.model.duration import format_duration
from mesh.state.store import Store

CONNECT_S: Final = 3.0  # long enough for one lost SYN
DATAGRAMS: Final = 3
CHECKS_MAX: Final = 32  # concurrent; further ones wait


def shared_settings(config: AgentConfig) -> dict[str, object]:
    """Return the configuration keys that a new server must share with this one, because either may lead."""
    acl = config.acl
    default_policy = {} if acl.lacks_default_policy else {"default_policy": acl.default_policy}
    settings = {
        "primary_datacenter": config.primary_datacenter,
        "acl": acl.enabled and {"enabled": True, **default_policy},
        "default_intention_policy": config.own_intention_policy,
        "snapshot_agent": _backup_settings(config),
        "connect": config.virtual_network != VIRTUAL_NETWORK and {"virtual_ip_cidr_v4": config.virtual_network},
    }
    return {key: value for key, value in settings.items() if value} | host_settings(config)


def _backup_settings(config: AgentConfig) -> dict[str, object]:
    """Return the `snapshot_agent` section without its defaults, since another server may have another data_dir."""
    backups = config.backups
    if not backups.path:
        return {"local_storage": {"path": ""}} if config.data_dir else {}
    schedule: dict[str, object] = {} if backups.fits_free_space else {"retain": backups.retain}
    if backups.interval_s != BackupSchedule().interval_s:
        schedule["interval"] = format_duration(backups.interval_s)
    storage = {} if backups.is_default_path else {"path": backups.path}
    return {key: value for key, value in (("local_storage", storage), ("snapshot", schedule)) if value}


def host_settings(config: AgentConfig) -> dict[str, object]:
    """Return the configuration keys that every new host takes over from this server."""
    return {"dns_config": {"use_cache": config.dns.use_cache}} if config.dns.sets_use_cache else {}


class JoinChecker:
    """The handler of JoinCheckCall. It contacts only an agent's default ports, and only for a valid join token."""

    def __init__(
        self,
        store: Store,
        authority: AgentAuthority,
        gossip: GossipDriver,
        config: AgentConfig,
        unix_time_s: Callable[[], float],
    ) -> None:
        self._store = store
        self._authority = authority
        self._gossip = gossip
        self._config = config
        self._unix_time_s = unix_time_s
        self._checks = trio.CapacityLimiter(CHECKS_MAX)

    async def answer(self, call: JoinCheckCall) -> JoinCheck:
        """Test the host's ports. Raise Refused if its join token, name, address or credential would not work."""
        self._authority.require_admissible(call)
        credential = self._store.acl.token_of(call.credential)
        if call.credential and (credential is None or 0 < credential.expires_at_s <= self._unix_time_s()):
            raise Refused("the credential is mistyped, has expired or was deleted")
        ports = Ports()
        if self._authority.is_outside(call):
            closed = await self.closed_ports(call.address, (ports.sidecar_min_port,))
            return JoinCheck(self._unix_time_s(), closed, ("", 0), b"", host_settings(self._config), is_linked=True)
        wanted = (ports.serf_lan, ports.sidecar_min_port, *([ports.server] if call.role == "server" else []))
        closed = await self.closed_ports(call.address, wanted)
        family = trio.socket.AF_INET6 if ":" in call.address else trio.socket.AF_INET
        with suppress(OSError), trio.socket.socket(family, trio.socket.SOCK_DGRAM) as sock:
            for _ in range(DATAGRAMS):
                await sock.sendto(call.token_id.encode(), (call.address, ports.serf_lan))
        own = self._gossip.local_member()
        codec = PacketCodec(keyring=self._gossip.keyring, label=self._config.gossip_lan.label)
        ping = codec.seal(encode(Ping(0, own.name)), checksum=False)
        settings = shared_settings(self._config) if call.role == "server" else host_settings(self._config)
        return JoinCheck(self._unix_time_s(), closed, (own.address, own.port), ping, settings)

    async def closed_ports(self, address: str, ports: tuple[int, ...]) -> tuple[int, ...]:
        """Return the TCP ports that accept no connection. Raises Refused if no agent can have the address."""
        self._require_routable(address)
        closed = []

        async def connect(port: int) -> None:
            with trio.move_on_after(CONNECT_S), suppress(OSError):
                await (await trio.open_tcp_stream(address, port)).aclose()
                return
            closed.append(port)

        async with self._checks, trio.open_nursery() as nursery:
            for port in ports:
                nursery.start_soon(connect, port)
        return tuple(sorted(closed))

    def _require_routable(self, text: str) -> None:
        with suppress(ValueError):
            address = ipaddress.ip_address(text)
            address = getattr(address, "ipv4_mapped", None) or address
            is_local = address.is_loopback and not ipaddress.ip_address(self._gossip.local_member().address).is_loopback
            if not (is_local or address.is_link_local or address.is_multicast or address.is_unspecified):
                return
        raise Refused(f"other hosts cannot reach an agent at the address {text[:64]!r}")
