"""`mesh upgrade check`."""

import shlex
import sys
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any, cast

import click
import msgspec

from agent.cli.common.client import Api, connect, given_setting
from agent.cli.common.flags import GoGroup, api_flags, format_flag
from agent.cli.common.output import print_json, printable
from agent.cluster.gossip.servers import SERVER_ROLE, VERSION_TAG, is_too_old
from agent.system.net.addresses import join_address
from agent.upgrade.change import RELEASE, Change, format_changes
from agent.upgrade.outcome import FINAL, Outcome, record_outcome, recorded_outcome
from mesh.agent_levels import PREVIOUS
from mesh.errors import ConfigError, ProtocolError

_SNAPSHOT_TIMEOUT_S = 300.0
_REACHED_ON_LOOPBACK = ("127.0.0.1", "0.0.0.0", "::")


@click.group(cls=GoGroup)
def upgrade() -> None:
    """Prepare an upgrade of Mesh."""


@upgrade.command()
@click.option("-accept", is_flag=True, help="Accept the entries that are listed now, for the upgrade of this server.")
@click.option(
    "-config-dir",
    type=click.Path(path_type=Path),
    help="Find the agent by its configuration, and check only a server that needs it. The packages use this.",
)
@api_flags
@format_flag
def check(*, accept: bool, config_dir: Path | None, output_format: str, **_: object) -> None:
    """List what an upgrade to this version would change in the running cluster.

    Run the new version's command on the first server, while the earlier version is running. The list has the members
    that are too old, the rules that would begin to apply, and the calls that would be denied, allowed or moved. The
    first server does not upgrade until the list is empty or accepted.

    The exit status is 0 if the upgrade may proceed, and 1 otherwise. The command needs a management token.
    """
    changes: list[Change] | None = None
    is_accepted = True
    data_dir = config_dir and _unchecked_server(config_dir)
    if config_dir is None or data_dir:
        try:
            changes, is_accepted = _check(accept=accept, is_last=config_dir is not None and not accept)
        except SystemExit:
            if not (accept and data_dir):
                click.echo(_without_check(config_dir), err=True)
                raise
            _record(data_dir, FINAL)
    if output_format == "json":
        print_json({"Changes": msgspec.to_builtins(changes or []), "MayProceed": is_accepted or not changes})
    else:
        _print_result(changes, config_dir, is_accepted=is_accepted)
    if changes and not is_accepted:
        raise SystemExit(1)


def _unchecked_server(config_dir: Path) -> Path | None:
    """Return the configured agent's data directory if it needs the check, and make it the default of -http-addr."""
    from agent.cli.local.run_agent import read_configuration
    from agent.server.raft.recovery import stored_level

    try:
        config = read_configuration((config_dir,), None, (), {})
    except ConfigError:
        return None  # the agent reports this when it starts, and checks once the files are corrected
    level = stored_level(config.raft_folder) if config.server and config.raft_folder else None
    if level is None or level > PREVIOUS.formats or _recorded(Path(config.data_dir)) == FINAL:
        return None
    if not given_setting("http-addr") and (binds := config.client_binds("http")):
        host, port = next((bind for bind in binds if bind[0] in _REACHED_ON_LOOPBACK), binds[0])
        host = "127.0.0.1" if host in _REACHED_ON_LOOPBACK else host
        click.get_current_context().params["http_addr"] = (
            host if host.startswith("unix:") else join_address((host, port))
        )
    return Path(config.data_dir)


def _without_check(config_dir: Path | None) -> str:
    if config_dir:
        return f"The check could not run. To upgrade without it: {_accept_command(config_dir)}"
    return f"A stopped server runs the check when it starts with {RELEASE}, and -accept-upgrade={RELEASE} accepts it."


def _recorded(data_dir: Path) -> Outcome | None:
    with suppress(ConfigError):  # another user cannot read it
        return recorded_outcome(data_dir)
    return None


def _record(data_dir: Path, outcome: Outcome) -> None:
    try:
        record_outcome(data_dir, outcome)
    except ConfigError as error:
        raise click.ClickException(str(error)) from None


def _check(*, accept: bool, is_last: bool) -> tuple[list[Change] | None, bool]:
    """Return the list, and whether it is accepted. Store the outcome for the server's start, if that runs here.

    After the last check, the server must start whatever has changed, because its old version is being replaced.
    """
    api = connect(answer_timeout_s=_SNAPSHOT_TIMEOUT_S)
    about = cast(dict[str, Any], api.get("/v1/agent/self"))
    tags, data_dir = about["Member"]["Tags"], Path(about["DebugConfig"]["DataDir"])
    if is_too_old(tags):
        api.fail(f"this agent runs {tags.get(VERSION_TAG, 'an older release')}; install {PREVIOUS.name} first")
    is_here = api.is_here or _is_folder_of(data_dir, tags["id"])
    is_local_server = tags.get("role") == SERVER_ROLE and is_here and data_dir.is_absolute()
    if accept and not is_local_server:
        api.fail(
            "-accept needs the data directory of the server that you upgrade first: run it there as root, or start "
            f"the new version there with -accept-upgrade={RELEASE}"
        )
    changes = _changes(api, tags["dc"])
    outcome = (is_local_server and _recorded(data_dir)) or Outcome()
    if accept:
        outcome = Outcome(accepted=frozenset(change.key for change in changes or ()))
    is_accepted = not outcome.unaccepted(changes or ())
    if is_accepted and is_local_server:
        with nullcontext() if accept else suppress(click.ClickException):  # the server checks again when it starts
            _record(data_dir, FINAL if is_last or changes is None else outcome)
    return changes, is_accepted


def _is_folder_of(data_dir: Path, node_id: str) -> bool:
    """Return whether an agent's data directory is on this host, and readable."""
    with suppress(OSError):
        return (data_dir / "node-id").read_text(errors="replace").strip() == node_id
    return False


def _changes(api: Api, datacenter: str) -> list[Change] | None:
    """Return the list, or None if the upgrade has begun."""
    from agent.upgrade.listing import list_changes
    from agent.upgrade.members import members_in
    from agent.upgrade.stored_state import state_in_backup

    members = members_in(*(api.call("GET", "/v1/agent/members", pool).json() for pool in (None, {"wan": "1"})))
    if members.has_upgraded_server:
        return None
    try:
        store = state_in_backup(api.call("GET", "/v1/snapshot", {"stale": ""}).content)
    except ProtocolError as error:
        api.fail(f"the cluster's state cannot be read: {error}; try again")
    return list_changes(store, members, datacenter)


def _print_result(changes: list[Change] | None, config_dir: Path | None, *, is_accepted: bool) -> None:
    if not changes:
        text = "This host may be upgraded." if changes is None else f"The upgrade to {RELEASE} changes no call."
        click.echo(text)
        return
    click.echo(f"The upgrade to {RELEASE} would change this cluster:\n")
    click.echo("\n".join(map(printable, format_changes(changes).splitlines())))
    if is_accepted:
        click.echo("\nThe changes are accepted. Upgrade this server next.")
    else:
        click.echo(f"\nCorrect these entries, or accept them on the first server: {_accept_command(config_dir)}")


def _accept_command(config_dir: Path | None) -> str:
    """Return the command with this version's path. Before an upgrade, `mesh` on the PATH is still the earlier one."""
    given = {"config-dir": str(config_dir or ""), "http-addr": "" if config_dir else given_setting("http-addr")}
    flags = (f"-{name}={value}" for name, value in given.items() if value)
    return shlex.join((str(Path(sys.executable).with_name("mesh")), "upgrade", "check", *flags, "-accept"))
