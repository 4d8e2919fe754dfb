"""The restrictions that are new in this release. An agent of `PREVIOUS` would ignore them, and admit more calls."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

from mesh.agent_levels import PREVIOUS, OlderAgents
from mesh.errors import Refused, format_list
from mesh.model.config.config_entry import ConfigEntry
from mesh.model.remote.replication import is_replicable
from mesh.rules.traffic.not_followed import is_set

NEW_RESTRICTIONS: Final[Mapping[str, tuple[str, ...]]] = {}
"""By kind of config entry, the paths of such fields in its stored body. Empty it at each release.

An example is `{"terminating-gateway": ("Services.AllowedAddresses",)}`. If only one value restricts, `=VALUE` follows.
"""


def require_enforced(
    entries: Iterable[ConfigEntry],
    older: Sequence[OlderAgents],
    restrictions: Mapping[str, tuple[str, ...]] = NEW_RESTRICTIONS,
) -> None:
    """Raise Refused if one of the older agents would receive an entry, and ignore one of its restrictions.

    TooNew would hold back all other resources of a Kubernetes cluster until its last agent is upgraded.
    """
    for entry in entries if older else ():
        ignored = [path for path in restrictions.get(entry.kind, ()) if is_set(entry.body, *path.split("="))]
        receivers = [agents for agents in older if not agents.datacenter or is_replicable(entry)]
        if ignored and receivers:
            raise Refused(
                f"{entry.kind} {entry.name}: agents of {PREVIOUS.name} would ignore {' and '.join(ignored)}; "
                f"upgrade {' and '.join(_names(receivers))}, then try again"
            )


def _names(older: Sequence[OlderAgents]) -> Iterator[str]:
    if local := [agents for agents in older if not agents.datacenter]:
        names = format_list([local[0].name], 1, total=sum(agents.count for agents in local))
        yield f"{names} (or `mesh force-leave` one that is permanently down)"
    yield from (f"the agents of the datacenter {agents.datacenter}" for agents in older if agents.datacenter)
