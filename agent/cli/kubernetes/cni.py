"""`mesh k8s cni`: the privileged container of node mode."""

import time
from pathlib import Path
from typing import Any

import click

from agent.cli.common.flags import GoCommand
from agent.cli.kubernetes.controller import FILE, LOG_LEVEL

_FOLDER = click.Path(exists=True, file_okay=False, path_type=Path)


@click.command(cls=GoCommand, context_settings={"show_default": True})
@click.option("-run-dir", type=_FOLDER, default="/run/mesh", help="The directory that is shared with the node agent.")
@click.option(
    "-host-run-dir", type=_FOLDER, default="/var/run/mesh-cni", help="A directory of the host, at the same path."
)
@click.option("-bin-dir", type=_FOLDER, default="/host/cni/bin", help="The host's directory of CNI plugins.")
@click.option("-conf-dir", type=_FOLDER, default="/host/cni/net.d", help="The host's CNI configuration directory.")
@click.option("-proc-dir", type=_FOLDER, default="/host/proc", help="The host's /proc.")
@click.option(
    "-pod-logs-dir", type=_FOLDER, default="/host/pods", help="Kubelet's log directory, which names the pods."
)
@click.option("-plugin", type=FILE, default="/opt/mesh/bin/mesh-cni", help="The plugin to install.")
@click.option("-exempt-namespace", multiple=True, help="A namespace whose pods never join, and start without Mesh.")
@click.option("-own-config", is_flag=True, help="Add the plugin to a copy of the network configuration.")
@click.option("-guard", is_flag=True, help="New pods wait by themselves, so only known ones wait for this process.")
@click.option("-no-plugin", is_flag=True, help="Install no plugin, so that only their guards hold new pods.")
@click.option("-agent-user", type=click.IntRange(0), default=10001, help="The user ID of the node agent.")
@click.option("-check-interval", type=click.FloatRange(0.05), default=5.0, help="Seconds between checks of a pod.")
@click.option("-uninstall", is_flag=True, help="Remove the plugin and all rules instead.")
@click.option("-log-level", type=LOG_LEVEL, default="info", help="The lowest level that is logged.")
def cni(*, uninstall: bool, log_level: str, **flags: Any) -> None:
    """Install the CNI plugin, and redirect the traffic of this node's pods."""
    import trio

    from agent.kubernetes.cni.program import CniProcess, Settings
    from agent.system.logs.lines import agent_log
    from agent.system.process import stop_signals
    from mesh.errors import ConfigError

    async def run() -> None:
        process = CniProcess(Settings(**flags))
        with stop_signals(lambda: None) as stops:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(process.uninstall if uninstall else process.run)
                await anext(stops)
                nursery.cancel_scope.cancel()

    try:
        with agent_log(log_level.upper(), as_json=False, unix_time_s=time.time):
            trio.run(run)
    except* (ConfigError, OSError) as errors:
        error: BaseException = errors
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        raise click.ClickException(str(error)) from error
