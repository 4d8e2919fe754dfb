"""The services and sites that have left this host, but whose rules the servers still have.

A removal takes effect on the host without a server. Its file stays until `mesh workloads catch-up` has finished it.
"""

from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, Literal

import click
import msgspec

from agent.cli.common.client import CallFailed, ErrorResponse
from agent.cli.common.installation import CONFIG_DIR
from agent.cli.setup.changes import Changes
from agent.cli.setup.local_agent import systemctl
from agent.cli.setup.own_units import has_unit
from mesh.errors import OUTAGES

REMOVALS: Final = CONFIG_DIR / "removals"  # also in the unit
_UNIT: Final = "mesh-catch-up.service"


class Removal(msgspec.Struct, frozen=True, kw_only=True):
    """A service with the IDs of its removed `instances` and their ACL `token`, or a site by its host name."""

    kind: Literal["service", "site"]
    name: str
    instances: tuple[str, ...] = ()
    token: str = ""

    def __repr__(self) -> str:
        return f"Removal({self.kind} {self.name})"

    @property
    def path(self) -> Path:
        return REMOVALS / f"{self.kind}-{min(self.instances, default=self.name)}"


def is_outage(error: CallFailed) -> bool:
    """Return whether a request has failed for lack of the agent or of a server."""
    return not isinstance(error, ErrorResponse) or error.code in OUTAGES


def pending_removals() -> Iterator[Removal]:
    for path in sorted(REMOVALS.glob("*")):
        with suppress(OSError, msgspec.MsgspecError):  # it is being written or deleted
            if (removal := msgspec.json.decode(path.read_bytes(), type=Removal)).path == path:
                yield removal


def postpone(changes: Changes, removal: Removal) -> None:
    """Store a removal, and have systemd repeat its remaining steps."""
    click.get_current_context().params["wait_s"] = 0  # `wait_for_proxies` needs a server too
    changes.make_folder(REMOVALS, 0o700)
    changes.write(removal.path, msgspec.json.encode(removal).decode() + "\n", 0o600, secret=removal.token)
    later = "run `mesh workloads catch-up` once one is"
    if has_unit(_UNIT):
        changes.make(f"Start {_UNIT}", partial(systemctl, "enable", "--now", "--no-block", _UNIT))
        later = "this host deletes them once one is"
    click.echo(f"Note: no server is reachable, so the cluster keeps the rules of {removal.name}; {later}.", err=True)
