"""`mesh migrate`. A subcommand imports its implementation only when it runs."""

import click

from agent.cli.common.flags import GoGroup
from agent.cli.migrate.appmesh import appmesh
from agent.cli.migrate.consul import consul
from agent.cli.migrate.linkerd import linkerd


@click.group(cls=GoGroup)
def migrate() -> None:
    """Move to Mesh from Consul, AWS App Mesh or Linkerd."""


migrate.add_command(consul)
migrate.add_command(appmesh)
migrate.add_command(linkerd)
