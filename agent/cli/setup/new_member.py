"""The steps of `mesh join TOKEN`."""

import socket
from collections.abc import Sequence
from functools import partial
from typing import Final

import click
import trio

from agent.cli.common.installation import CREDENTIAL, DATA_DIR, host_token, stored_token
from agent.cli.setup import cluster_checks, contents, host_checks, local_agent
from agent.cli.setup.address import change_address
from agent.cli.setup.changes import Changes, transaction
from agent.cli.setup.readmission import is_own_cluster, readmit, report_unknown_services
from agent.cluster.ca.agent_certificate import load_identity
from agent.cluster.joining import JoinText, configured_servers, parse_join_token
from agent.common.config import load
from agent.common.rpc.calls import JoinCheck, JoinCheckCall
from agent.system.net.addresses import join_address
from mesh.errors import Refused

_OWN_TOKEN: Final = "/v1/acl/token/self"
_REJOIN_S: Final = 30.0
_NO_LEADER: Final = (
    "this server has joined the cluster before, but now reaches no leader. If the other servers are down, start them, "
    "or run `mesh operator raft recover`. If its log shows that it was revoked, it must join anew. "
    f"{host_checks.START_OVER}"
)


def join_with_token(
    text: str, credential: str, *, address: str, node: str, retry_join: Sequence[str], dry_run: bool
) -> None:
    """Configure and start an agent. Exit with an error, and leave the host as it was, if that fails."""
    with transaction(dry_run=dry_run) as changes:
        local_agent.require_root()
        token = parse_join_token(text)
        is_server = token.role == "server"
        settings = host_checks.own_settings()
        identity = load_identity(DATA_DIR / ("raft" if settings and settings.get("server") else ""))
        is_pinned = bool(token.pinned(identity.trust.roots))
        if settings and (is_pinned or (not settings.get("server") and is_own_cluster(token))):
            host_checks.require_unchanged(settings, node_name=node, server=is_server or "")
            host_checks.require_unchanged(settings, retry_join=list(retry_join) or "")
            change_address(changes, settings, address)
            local_agent.keep_running(changes)
            if not (dry_run or (is_pinned and _reaches_leader())):
                if settings.get("server"):
                    raise Refused(_NO_LEADER)
                readmit(changes, text, token)
                click.echo("This host has joined the cluster again.")
                report_unknown_services()
                return
            if credential:
                _replace_credential(changes, credential)
            click.echo("This host is already a member of the cluster.")
            if not dry_run:
                report_unknown_services()
            return
        node = node or socket.gethostname()
        _add_host(changes, text, token, credential, address, node, retry_join)
    if not dry_run:
        click.echo(f"{node} has joined the cluster as a {token.role}.")


def _add_host(
    changes: Changes, text: str, token: JoinText, credential: str, address: str, node: str, retry_join: Sequence[str]
) -> None:
    host_checks.require_unused(stores_credential=bool(credential), replaces_settings=True)
    if retry_join:
        config = load({"retry-join": retry_join, "bind": "127.0.0.1"})
        token = token._replace(servers=(*trio.run(configured_servers, config, token.servers[0][1]), *token.servers))

    def check(server: cluster_checks.Server) -> tuple[str, JoinCheck]:
        own = host_checks.own_address(address or server.local_address)
        call = JoinCheckCall(node, token.role, own, token.token_id, token.secret, credential, server.address[0])
        return own, cluster_checks.check_join(call, token, server)

    server, (address, result) = cluster_checks.try_servers(token, check)
    settings = contents.agent_settings(node, address, server.datacenter, is_server=token.role == "server")
    settings |= result.settings | ({"use_gossip": False} if result.is_linked else {})
    if retry_join:
        settings["retry_join"] = list(retry_join)
    if retry_join or server.address != token.servers[0]:  # the agent then waits for no server that is gone or cut off
        text = text.replace("@", f"@{join_address(server.address)},", 1)
    host_checks.require_compatible(settings, node, server.datacenter)

    local_agent.write_settings(changes, contents.FIRST_START_FILE, {"join_token": text}, token.secret)
    local_agent.write_settings(changes, contents.AGENT_FILE, settings)
    if credential:
        local_agent.store_credential(changes, credential)
    local_agent.start_new(changes)
    changes.make("Wait for the leader", local_agent.wait_for_leader)
    changes.make("Obtain this host's ACL token", partial(_wait_for_token, is_server=token.role == "server"))
    changes.remove(contents.FIRST_START_FILE)
    local_agent.keep_running(changes)


def _wait_for_token(*, is_server: bool) -> None:
    """Wait for the token of root's commands, unless the cluster gives hosts none."""
    if load_identity(DATA_DIR / ("raft" if is_server else "")).trust.host_tokens:
        api = local_agent.connect_new("")
        if local_agent.wait_for("the ACL mode", lambda: api.attempt("GET", "/v1/acl/mode").json()["Mode"]) != "off":
            local_agent.wait_for_host_token()


def _reaches_leader() -> bool:
    try:
        local_agent.wait_for_leader(_REJOIN_S)
    except Refused:
        return False
    return True


def _replace_credential(changes: Changes, credential: str) -> None:
    """Store the credential, unless the stored token would outlast it, as the management token does."""
    if (stored := stored_token()) != host_token():
        former = local_agent.connect_new(stored).attempt("GET", _OWN_TOKEN, accept=(403,))
        if former.is_success and not former.json().get("ExpirationTime"):
            click.echo(f"Note: the token in {CREDENTIAL} does not expire, so it is kept", err=True)
            return
    local_agent.connect_new(credential).attempt("GET", _OWN_TOKEN)
    local_agent.store_credential(changes, credential)
