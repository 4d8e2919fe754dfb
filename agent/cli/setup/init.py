"""`mesh init`: starts the first server of a secure cluster."""

import secrets
import socket
import time
import uuid
from base64 import b64encode
from functools import partial
from pathlib import Path
from typing import Final

import click

from agent.cli.acl.ready_roles import create_missing_roles
from agent.cli.common.client import Api
from agent.cli.common.flags import FreeCommand
from agent.cli.common.installation import DATA_DIR
from agent.cli.operations.backup_files import KEY_PATH, key_notice, keyring_flag, recovery_key_flag
from agent.cli.security.agent_tls import TLS, TOKENS
from agent.cli.setup import contents, host_checks, local_agent
from agent.cli.setup.address import change_address
from agent.cli.setup.changes import Changes, dry_run_flag, transaction
from agent.cli.setup.invitation import create_credential, join_command
from agent.cli.setup.join import hide_arguments
from agent.cluster.ca.agent_certificate import FILE as IDENTITY_FILE
from mesh.errors import Refused

_INVITED: Final = (("server", 2, "two more servers, within an hour"), ("client", 100, "up to 100 hosts, within a day"))
_DAY_S: Final = 86_400


@click.command(cls=FreeCommand)
@click.option(
    "-address", default="", help="The IP address at which other hosts reach this one. [default: its only one]"
)
@click.option("-node", default="", help="The node's name. [default: the host name]")
@click.option("-datacenter", default="", help="The datacenter's name. [default: dc1]")
@click.option(
    "-shared-credential",
    is_flag=True,
    help="Print join commands with a -credential that can change every service for 24 hours.",
)
@click.option("-primary", default="", metavar="TOKEN", help="Be a secondary datacenter of this token's, or @FILE's.")
@click.option("-restore", type=click.Path(path_type=Path), help="Continue a lost cluster from this snapshot.")
@recovery_key_flag
@keyring_flag
@click.option("-new-keys", is_flag=True, help="With -restore: create a new agent CA, gossip key and recovery key.")
@dry_run_flag
def init(
    *,
    address: str,
    node: str,
    datacenter: str,
    dry_run: bool,
    shared_credential: bool = False,
    primary: str = "",
    restore: Path | None = None,
    keyring: Path | None = None,
    new_keys: bool = False,
    recovery_key: str = "",
) -> None:
    """Start a new cluster with this host as its first server, and print the commands that add other hosts.

    The cluster has encrypted gossip, agent certificates, enforced ACLs, default deny, protocol detection and encrypted
    backups. Root administers it on any server. A management token is stored in /etc/mesh.d/operator/token.

    If a step fails, the earlier ones are undone. Running the command again only makes sure that the agent runs, at
    -address. With -primary, it makes the running cluster a secondary.
    """
    if bool(keyring) + bool(recovery_key or new_keys) != bool(restore) or (restore and (primary or datacenter)):
        raise click.UsageError(
            "-restore takes no -primary or -datacenter, and needs -recovery-key. For a plain snapshot, -new-keys or "
            f"-keyring with a copy of any member's {DATA_DIR}/serf/local.keyring can replace that"
        )
    if restore or primary:
        if shared_credential:
            raise click.UsageError("-shared-credential is only for a new cluster of its own")
        hide_arguments(primary)
        from agent.cli.setup.other_starts import start_otherwise  # imports Trio and the server's modules
        from agent.cli.setup.restore import RestoreSource

        source = None
        if restore:
            source = RestoreSource(path=restore, keyring=keyring, recovery_key=recovery_key, new_keys=new_keys)
        start_otherwise(primary, source, invite, address=address, node=node, datacenter=datacenter, dry_run=dry_run)
        return
    with transaction(dry_run=dry_run) as changes:
        local_agent.require_root()
        if (settings := host_checks.own_settings()) and "encrypt" in settings:  # other hosts get the key by RPC
            host_checks.require_unchanged(settings, node_name=node, datacenter=datacenter)
            change_address(changes, settings, address)
            local_agent.keep_running(changes)
            click.echo("This host has already started a cluster. To add hosts, run `mesh join-token create -command`.")
            return
        host_checks.require_unused(stores_credential=True)
        if time.time() < Path(__file__).stat().st_mtime - _DAY_S:  # the CAs would expire early
            raise Refused(f"the clock shows {time.ctime()}, before Mesh was built; run `timedatectl set-ntp true`")
        address = host_checks.own_address(address) if address else host_checks.choose_address()
        commands = _create_cluster(
            changes, node or socket.gethostname(), address, datacenter or "dc1", shares=shared_credential
        )
    if commands:
        click.echo("The cluster is running. Root can administer it on any of its servers.")
        click.echo(commands)


def _create_cluster(changes: Changes, node: str, address: str, datacenter: str, *, shares: bool) -> str | None:
    gossip_key, management_token = b64encode(secrets.token_bytes(32)).decode(), str(uuid.uuid4())
    settings = contents.agent_settings(node, address, datacenter, is_server=True)
    settings |= contents.new_cluster_settings(gossip_key)
    first = contents.bootstrap_settings(management_token)
    host_checks.require_compatible(settings | first, node, datacenter)
    api = local_agent.connect_new(management_token)

    local_agent.write_settings(changes, contents.FIRST_START_FILE, first, management_token)
    local_agent.write_settings(changes, contents.AGENT_FILE, settings, gossip_key)
    local_agent.store_credential(changes, management_token)
    local_agent.start_new(changes)
    changes.make("Create the CAs and the management token", partial(_wait_until_secure, api))
    changes.make("Create the recovery key", partial(local_agent.create_recovery_key, api))
    changes.remove(contents.FIRST_START_FILE)
    local_agent.restart(changes)
    commands = changes.make("Create join tokens", partial(invite, api, shares=shares))
    local_agent.keep_running(changes)
    return commands


def _wait_until_secure(api: Api) -> None:
    """Wait until the server has saved its certificate, with which it requires those of others after a restart."""
    saved = DATA_DIR / "raft" / IDENTITY_FILE
    local_agent.wait_for("the cluster's CAs", lambda: api.attempt("GET", TLS).json()["HasCA"] and saved.exists())


def invite(api: Api, *, shares: bool = False) -> str:
    """Create the first join tokens, and return the text with the recovery key and their commands."""
    _wait_until_secure(api)  # for the election after the restart
    local_agent.wait_for_host_token()
    create_missing_roles(api)
    credential = create_credential(api) if shares else ""
    lines = [key_notice(api.attempt("GET", KEY_PATH).json()["Key"])]
    for role, uses, whom in _INVITED:
        token = api.attempt("PUT", TOKENS, body={"Role": role, "Uses": uses}).json()["Token"]
        lines.append(f"\nTo add {whom}, run on each:\n  {join_command(token, credential)}")
    return "\n".join(lines)
