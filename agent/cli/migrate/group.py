"""`mesh migrate`. A subcommand imports its implementation only when it runs."""

import click

from agent.cli.common.flags import GoGroup
from agent.cli.migrate.appmesh import appmesh
from agent.cli.migrate.ca import ca
from agent.cli.migrate.consul import consul
from agent.cli.migrate.ending import finish, rollback
from agent.cli.migrate.linkerd import linkerd
from agent.cli.migrate.mirror import mirror
from agent.cli.migrate.status import status


@click.group(cls=GoGroup)
def migrate() -> None:
    """Move to Mesh from Consul, AWS App Mesh or Linkerd."""


migrate.add_command(consul)
migrate.add_command(appmesh)
migrate.add_command(linkerd)
migrate.add_command(ca)
migrate.add_command(mirror)
migrate.add_command(status)
migrate.add_command(finish)
migrate.add_command(rollback)
