"""`mesh agent`: loads the configuration from flags and files, and runs the agent."""

import secrets
import sys
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import click
import msgspec

from agent.cli.common.flags import GoCommand
from agent.cli.common.platform import require_linux
from agent.common.config import FLAGS, KEYS, AgentConfig, Flag, load
from agent.common.config.documents import FORMATS
from agent.common.config.loader import InvalidKeys
from agent.system.capabilities import withhold_from_children
from agent.system.imports import gc_paused, import_libraries
from mesh.parsing.notices import collect_warnings


def _option(flag: Flag) -> click.Option:
    kind = KEYS[flag.key].kind
    types: dict[str, dict[str, Any]] = {
        "boolean": {"is_flag": True, "default": None},
        "integer": {"type": click.INT},
        "port": {"type": click.INT},
        "texts": {"multiple": True},
        "text_map": {"multiple": True, "metavar": "KEY:VALUE"},
    }
    return click.Option([f"-{flag.name}", flag.name.replace("-", "_")], help=flag.help, **types.get(kind, {}))


def read_configuration(
    paths: tuple[Path, ...],
    config_format: str | None,
    fragments: tuple[str, ...],
    flags: Mapping[str, object],
    *,
    lenient: bool = True,
) -> AgentConfig:
    """Load and validate the agent's configuration, including service, check and watch definitions.

    Raise ConfigError if it is invalid. If `lenient` is true, invalid settings that can be ignored only produce
    warnings, which are stored in the result's `notices`.
    """
    from agent.common.definitions import check_definitions
    from agent.common.definitions.registration import definition_errors
    from agent.host.watches.definition import configured_watches
    from mesh.errors import ConfigError

    with collect_warnings(lenient=lenient) as notices:
        try:
            config = load(flags, paths, format_name=config_format or "", fragments=fragments)
        except InvalidKeys as error:
            raise ConfigError("\n".join((str(error), *definition_errors(error.definitions)))) from None
        check_definitions(config)
        configured_watches(config.watches)
    if not config.data_dir and not config.dev_mode:  # checked last, so that service-only files are validated too
        raise ConfigError("data_dir: must be set, except with -dev (flag -data-dir)")
    return msgspec.structs.replace(config, notices=tuple(notices))


def _run(
    config_paths: tuple[Path, ...],
    config_format: str | None,
    hcl: tuple[str, ...],
    accept_upgrade: str | None,
    *,
    restore: Path | None,
    recovery_key: str | None,
    keyring: Path | None,
    new_keys: bool,
    **flags: object,
) -> None:
    require_linux("agent")
    if (recovery_key or keyring or new_keys) and not restore:
        raise click.UsageError("-recovery-key, -keyring and -new-keys need -restore")
    withhold_from_children()
    # Imported here, because `mesh agent -help` and usage errors need no event loop.
    with gc_paused():
        import_libraries()
        import trio

        from agent.system.garbage import THOROUGH_EVERY, Idle, shorten_gc_pauses
        from mesh.errors import ConfigError

    try:
        read = partial(read_configuration, config_paths, config_format, hcl, flags)
        if restore:
            from agent.cli.setup.restore import RestoreSource, restore_agent

            restore_agent(read(), RestoreSource(path=restore, keyring=keyring, new_keys=new_keys), recovery_key)
        with shorten_gc_pauses(offset=secrets.randbelow(THOROUGH_EVERY)):
            status = trio.run(_load_and_run, read, accept_upgrade or "", instruments=[Idle()])
    except ConfigError as error:
        click.echo(f"mesh agent: {error}", err=True)
        status = 1
    sys.exit(status)


async def _load_and_run(read: Callable[[], AgentConfig], accepted_release: str) -> int:
    """Import and run the agent. Its workers load meanwhile on another core, or else while it joins."""
    with gc_paused():
        from agent.host.workers.process import stopped_groups, usable_cores

        config, has_other_core = read(), usable_cores() > 1
        checks_upgrade = config.server and not await _may_upgrade(config, accepted_release)
        data_dir, has_broker = Path(config.data_dir), bool(config.netns_broker)
        groups = [] if config.dev_mode else await stopped_groups(data_dir, has_broker=has_broker)
        if groups and has_other_core:
            await groups[0].preload_worker(len(groups))
        from agent.app import run_agent
        from agent.system.runtime import Runtime
    if groups and not has_other_core:
        await groups[0].preload_worker(len(groups))
    return await run_agent(config, Runtime(), load_again=read, checks_upgrade=checks_upgrade)


async def _may_upgrade(config: AgentConfig, accepted_release: str) -> bool:
    """Return False if the server has no data yet, so that the check before an upgrade has to follow its join.

    Raises ConfigError if it would begin an upgrade whose changes the operator has not accepted.
    """
    from agent.server.raft.recovery import stored_level
    from agent.system.process import locked_data_dir
    from agent.upgrade.change import RELEASE
    from agent.upgrade.outcome import FINAL, record_outcome, recorded_outcome
    from mesh.agent_levels import PREVIOUS

    if config.raft_folder is None:
        return True
    if (level := stored_level(config.raft_folder)) is None:
        return accepted_release == RELEASE
    if level > PREVIOUS.formats or (outcome := recorded_outcome(Path(config.data_dir))) == FINAL:
        return True
    with locked_data_dir(config.data_dir):
        if accepted_release != RELEASE:
            from agent.upgrade.gate import check_before_start

            if not await check_before_start(config, outcome):
                return False
        record_outcome(Path(config.data_dir), FINAL)
    return True


FORMAT_OPTION = click.Option(
    ["-config-format"],
    help="Parse all files in this format, regardless of their extension.",
    type=click.Choice(list(FORMATS)),
)


def _command(run: Callable[..., None]) -> click.Command:
    return GoCommand(
        "agent",
        callback=run,
        params=[
            click.Option(
                ["-config-file", "-config-dir", "config_paths"],
                help=(
                    f"Configuration file or directory ({', '.join(FORMATS)}). May be repeated; later files "
                    "override earlier ones."
                ),
                multiple=True,
                type=click.Path(path_type=Path),
            ),
            FORMAT_OPTION,
            click.Option(["-hcl"], help="HCL configuration fragment. May be repeated; overrides files.", multiple=True),
            click.Option(
                ["-accept-upgrade"],
                metavar="VERSION",
                envvar="MESH_ACCEPT_UPGRADE",
                help="Let a server begin the upgrade to this version, whatever `mesh upgrade check` lists. "
                "Default: $MESH_ACCEPT_UPGRADE.",
            ),
            click.Option(
                ["-restore"],
                type=click.Path(path_type=Path, readable=False),
                help="Continue a lost cluster from this snapshot, as its first server. Later starts ignore the flag.",
            ),
            click.Option(["-recovery-key"], metavar="KEY", help="With -restore: the backup's recovery key, or @FILE."),
            click.Option(
                ["-keyring"],
                type=click.Path(path_type=Path, readable=False),
                help="Instead, for a plain snapshot: a member's serf/local.keyring. Default: the key in `encrypt`.",
            ),
            click.Option(["-new-keys"], is_flag=True, help="With -restore: create a new agent CA and gossip key."),
            *(_option(flag) for flag in FLAGS),
        ],
        help=(
            "Run an agent. A server (-server) stores the cluster's state and takes part in Raft; a client "
            "forwards requests to the servers. Both serve the HTTP API and run the sidecars of their host's "
            "services. Nearly all configuration keys are the same as Consul's; a few, such as proxy_workers "
            "and join_token, are specific to Mesh."
        ),
    )


agent = _command(_run)
