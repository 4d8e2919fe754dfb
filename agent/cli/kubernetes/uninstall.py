"""`mesh k8s uninstall`: the chart's hook that removes node mode."""

import click

from agent.cli.common.flags import GoCommand


@click.command(cls=GoCommand)
@click.option("-namespace", required=True, help="The namespace of the DaemonSet mesh-node.")
@click.option("-timeout", type=click.FloatRange(0), default=240, show_default=True, help="Seconds to wait for nodes.")
def uninstall(namespace: str, timeout: float) -> None:
    """Remove the CNI plugin and the pods' rules from all nodes. `helm uninstall` runs this."""
    import trio

    from agent.integrations.kubernetes.client import open_kube_client
    from agent.integrations.kubernetes.cni import uninstaller
    from mesh.errors import MeshError
    from mesh.kubernetes.kinds import Key

    async def run() -> int:
        async with open_kube_client() as kube:
            return await uninstaller.uninstall(kube, Key(namespace, "mesh-node"), timeout)

    try:
        click.echo(f"Removed the CNI plugin from {trio.run(run)} nodes.")
    except MeshError as error:
        raise click.ClickException(str(error)) from error
