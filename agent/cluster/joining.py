"""Joining a cluster with a join token, before gossip starts.

The token contains the fingerprint of the cluster's CA. The token's secret is sent only to a server that has a
certificate from that CA.
"""

import logging
import re
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import trio
from msgspec.structs import replace

from agent.cluster.ca.agent_certificate import SavedIdentity, first_shown, load_identity, save_identity
from agent.cluster.gossip.keyring_file import KeyringFile
from agent.cluster.gossip.last_run import knows_peers
from agent.cluster.gossip.lookups import look_up
from agent.cluster.gossip.servers import is_own_address
from agent.common.config import AgentConfig
from agent.common.rpc.calls import RPC_TIMEOUT_S, Call, JoinCall, JoinResponse, TrustCall
from agent.common.rpc.pool import call_once
from agent.common.rpc.port_tls import PortTls
from agent.system.net.addresses import Address, join_address, split_address
from agent.system.runtime import Runtime
from agent.system.tasks.backoff import Backoff
from mesh.ca import agents
from mesh.errors import ConfigError, MeshError, Refused, Unreachable
from mesh.model.security.agent_tls import AgentRole, AgentTrust

_LOG = logging.getLogger("mesh.agent")

RETRY_S_MIN, RETRY_S_MAX = 0.5, 10.0
MOVE_S = 15.0  # the longest that the join token of another cluster delays a member's start
_TOKEN = re.compile(
    r"mesh1\.(?P<role>client|server)\.(?P<pin>[\w-]{22})\.(?P<id>[0-9a-f]{8})\.(?P<secret>[0-9a-f]{32})"
    r"@(?P<addresses>\S+)",
    re.ASCII,
)


class JoinText(NamedTuple):
    """A parsed join token."""

    role: AgentRole
    pin: str
    token_id: str
    secret: str
    servers: tuple[Address, ...]

    def __repr__(self) -> str:  # without the secret
        return f"JoinText({self.role!r}, {self.token_id!r})"

    def pinned(self, roots: tuple[str, ...]) -> tuple[str, ...]:
        """Return the CA certificates (PEM) that have the token's fingerprint."""
        return tuple(pem for pem in roots if agents.pin_of(agents.load_pem(pem)) == self.pin)


def parse_join_token(text: str) -> JoinText:
    """Parse a join token. Raises ConfigError, whose message never contains the secret."""
    found = _TOKEN.fullmatch("".join(text.split()))  # terminals break long lines
    servers = tuple(filter(None, map(split_address, found["addresses"].split(",")))) if found else ()
    if found is None or not servers:
        raise ConfigError("join_token: the token is invalid or incomplete; create one with `mesh join-token create`")
    role: AgentRole = "server" if found["role"] == "server" else "client"
    return JoinText(role, found["pin"], found["id"], found["secret"], servers)


async def joined_by_token(config: AgentConfig, runtime: Runtime) -> AgentConfig:
    """Join the cluster with the configured join token, and return `config` with the gossip key and addresses added.

    The token is used only if the agent has no certificate from that cluster yet. After a restart, the gossip key and
    addresses are read from disk instead. A new agent retries until a server responds, and raises ConfigError if the
    server rejects it.
    """
    saved = load_identity(config.identity_folder)
    if saved.chain_pem and config.join_token and not config.server and (moved := await _move(config, runtime, saved)):
        return moved
    if saved.chain_pem and saved.is_linked:
        if config.use_gossip:
            raise ConfigError("use_gossip: this agent joined without gossip and has no gossip key; remove the setting")
        return _as_linked(config, saved.seeds)
    if saved.chain_pem and config.is_linked:  # it has gossiped before
        hosts = [host for host, _ in filter(None, map(split_address, saved.seeds))]
        return _as_linked(config, () if config.retry_join else tuple(hosts))
    if not config.join_token:
        return _as_member(config, saved, saved.seeds) if saved.seeds else config
    token = parse_join_token(config.join_token)
    role = "server" if config.server else "client"
    if token.role != role:
        raise ConfigError(f"join_token: the token is for a {token.role}, but this agent is a {role}")
    if saved.chain_pem:
        # The stored identity may have no seeds. The token has the servers' hosts, though not their gossip ports.
        guessed = tuple(join_address((host, config.ports.serf_lan)) for host, _ in token.servers)
        return _as_member(config, saved, saved.seeds or guessed)
    backoff = Backoff(RETRY_S_MIN, RETRY_S_MAX, runtime.random_source("join-token"))
    others: tuple[Address, ...] = ()
    while not (joined := await _join_any(config, runtime, token, saved, (*token.servers, *others))):
        others = await configured_servers(config, token.servers[0][1])
        await backoff.sleep()
    return joined


async def _move(config: AgentConfig, runtime: Runtime, saved: SavedIdentity) -> AgentConfig | None:
    """Move a client to the cluster of a new join token. It keeps its services, and its own cluster if that fails."""
    token = parse_join_token(config.join_token)
    if token.role != "client" or token.token_id == saved.token_id or (folder := config.identity_folder) is None:
        return None
    if agents.is_signed_by(agents.load_pem(saved.chain_pem), token.pinned(saved.trust.roots)):
        with suppress(OSError):  # after a rotation of the CA, the token would look like another cluster's
            save_identity(folder, replace(saved, token_id=token.token_id))
        return None
    problem = "no server of the join token has admitted this agent"
    try:
        with trio.move_on_after(MOVE_S):
            if moved := await _join_any(config, runtime, token, saved, token.servers):
                return moved
    except ConfigError as error:
        problem = str(error)
    _LOG.error("%s. The agent stays in its former cluster; restart it to try again", problem)
    return None


async def _join_any(
    config: AgentConfig, runtime: Runtime, token: JoinText, saved: SavedIdentity, servers: Iterable[Address]
) -> AgentConfig | None:
    """Try each server once. Raises ConfigError if one rejects the agent."""
    saved = replace(saved, token_id=token.token_id)
    for server in dict.fromkeys(servers):
        try:
            response = await _join(config, runtime, token, saved, server)
            if seeds := _link_seeds(config, token, server, response):
                return _apply_link_response(config, saved, replace(response, seeds=seeds))
            return _apply_join_response(config, saved, response)
        except Refused as error:
            raise ConfigError(f"join_token: the cluster rejected this agent: {error}") from error
        except MeshError as error:
            _LOG.warning("joining with the join token through %s failed: %s; retrying", join_address(server), error)
    return None


async def configured_servers(config: AgentConfig, port: int) -> tuple[Address, ...]:
    """Return the hosts in `retry_join` with the RPC port `port`, as when a token's own servers have been replaced."""
    texts = list(config.retry_join)
    for lookup in config.retry_join_lookups:
        try:
            texts += await look_up(lookup)
        except Unreachable as error:
            _LOG.warning("%s", error)
    addresses = (split_address(text, default_port=config.ports.serf_lan) for text in texts)
    return tuple((host, port) for host, _ in filter(None, addresses))


async def _join(
    config: AgentConfig, runtime: Runtime, token: JoinText, saved: SavedIdentity, server: Address
) -> JoinResponse:
    """Request this agent's certificate from `server` with the join token, and return the server's response.

    The token's secret is sent only after the server's CA has been verified against the token. Raises Unreachable if the
    server has a different CA.
    """
    csr_der = agents.request(agents.load_key(saved.key_pem), config.node_name)
    call = JoinCall(csr_der, config.node_name, token.role, token_id=token.token_id, secret=token.secret)
    return await call_with_token(
        call, token, server, runtime, datacenter=config.datacenter, key_folder=config.identity_folder
    )


async def call_with_token[QueryResultT](
    call: Call[QueryResultT],
    token: JoinText,
    server: Address,
    runtime: Runtime,
    *,
    datacenter: str,
    key_folder: Path | None = None,
) -> QueryResultT:
    """Send a call without a certificate, once the server has proved that it belongs to the join token's cluster."""
    port = PortTls(
        first_shown(load_identity(None), "joining", runtime.unix_time_s()),
        AgentTrust(),
        datacenter=datacenter,
        unix_time_s=runtime.unix_time_s,
        find=lambda _: None,
        key_folder=key_folder,
    )
    rng = runtime.random_source("join")
    roots = token.pinned((await call_once(TrustCall(), server, port, rng, timeout_s=RPC_TIMEOUT_S)).roots)
    if not roots:
        raise Unreachable("the server belongs to a different cluster than the join token; the secret was not sent")
    port.change(trust=AgentTrust(roots=roots))
    return await call_once(call, server, port, rng, timeout_s=RPC_TIMEOUT_S)


def _apply_join_response(config: AgentConfig, saved: SavedIdentity, response: JoinResponse) -> AgentConfig:
    if response.gossip_keys:  # before the certificate: once that is stored, the token is not used again
        KeyringFile(config.keyring_folder, "local", b"").save(response.gossip_keys)
        if not (response.trust.has_generated_key and config.keyring_folder):  # as in `_as_member`
            config = replace(config, gossip_key=response.gossip_keys[0])
    _save(config, saved, response, is_linked=False)
    if config.retry_join and not saved.chain_pem:  # after a move, that names the former servers
        return config
    return replace(config, retry_join=(*config.retry_join, *response.seeds), rejoin_after_leave=True)


def _link_seeds(config: AgentConfig, token: JoinText, server: Address, response: JoinResponse) -> tuple[str, ...]:
    """Return the servers' RPC addresses if this agent is to be a linked member, or () if it is to gossip."""
    has_choice = config.use_gossip is None and not (config.server or config.retry_join or config.retry_join_lookups)
    is_outside = response.external_addresses and not is_own_address(server[0], response.seeds)
    if not (config.is_linked or (has_choice and is_outside)):
        return ()
    return tuple(dict.fromkeys((*map(join_address, (server, *token.servers)), *response.external_addresses)))


def _apply_link_response(config: AgentConfig, saved: SavedIdentity, response: JoinResponse) -> AgentConfig:
    _save(config, saved, response, is_linked=True)  # without the gossip keys, which the agent does not need
    return _as_linked(config, response.seeds)


def _as_linked(config: AgentConfig, seeds: tuple[str, ...]) -> AgentConfig:
    return replace(config, use_gossip=False, retry_join=(*config.retry_join, *seeds), rejoin_after_leave=True)


def _save(config: AgentConfig, saved: SavedIdentity, response: JoinResponse, *, is_linked: bool) -> None:
    if (folder := config.identity_folder) is not None:
        folder.mkdir(mode=0o700, exist_ok=True)
        identity = SavedIdentity(saved.key_pem, response.certificate_pem, response.trust, seeds=response.seeds)
        save_identity(folder, replace(identity, is_linked=is_linked, token_id=saved.token_id))
    _LOG.info("this host has joined the cluster; %s", response.notice or "its join token is no longer needed")


def _as_member(config: AgentConfig, saved: SavedIdentity, seeds: tuple[str, ...]) -> AgentConfig:
    """Return `config` with the gossip key and join addresses added that were saved when the agent first joined.

    `seeds` is the saved list of the servers' gossip addresses.
    """
    keys = () if config.gossip_key else KeyringFile(config.keyring_folder, "local", b"").keys
    # A server's WAN pool has no keyring file until its keys change. It needs the operator's key, but no generated one.
    if keys and not saved.trust.has_generated_key:
        config = replace(config, gossip_key=keys[0])
    if config.retry_join:
        return config
    # The peers of the last run are newer than the seeds: the servers may have been replaced since.
    return replace(config, retry_join=() if knows_peers(config.data_dir) else seeds, rejoin_after_leave=True)
