"""The result of a check."""

from collections.abc import Iterable, Mapping
from typing import Final, Literal, NamedTuple

from mesh.errors import format_list
from mesh.model.tuples import unpacks_as

Level = Literal["well", "warning", "failure", "unknown"]

SUSPECT: Final = "suspect"  # the code of a likely cause of an incident
NAMES_MAX = 5  # in one finding about the configuration

# The group and level of a configuration problem, by its code. Any other code, also that of a later release, is a
# warning in the group `configuration`.
_KINDS: Final[Mapping[str, tuple[str, Level]]] = {
    "gateway-status": ("gateways", "failure"),
    "host-conflict": ("gateways", "warning"),
    "replication-conflict": ("services", "failure"),
    "no-caller": ("access", "well"),
    "not-checked": ("access", "unknown"),
    **dict.fromkeys(
        ("egress-denied", "invalid-resource", "needs-http", "no-provider", "older-agent"), ("access", "failure")
    ),
    **dict.fromkeys(
        (
            "changed-meaning", "dry-run-enforced", "egress-unauthenticated", "jwt-skipped", "namespace-ignored",
            "no-intention", "no-request-authentication", "no-rules", "no-workload", "not-exported", "older-caller",
            "outdated-resource", "protocol-assumed", "shared-name", "stored-identity", "uncovered-port",
            "unknown-principal", "unmatched-source", "never-matches", "not-enforced",
        ),
        ("access", "warning"),
    ),
}  # fmt: skip


@unpacks_as(5)
class Finding(NamedTuple):
    """The result of one check.

    `name` is the check, or the service or resource that has the problem. The `level` "well" means OK, and `mend` is the
    suggested fix. Only a configuration problem or a suspect has a `code`, which is the same in every release.
    """

    group: str
    name: str
    level: Level
    text: str
    mend: str = ""
    code: str = ""
    failed_node: str = ""  # the node whose outage causes the problem
    has_last_resort: bool = False  # the service still gets the mesh's calls on such a node

    @property
    def subject(self) -> str:
        """The `name`, as the API calls it."""
        return self.name

    @property
    def advice(self) -> str:
        """The suggested fix, as the API calls it."""
        return self.mend


def config_finding(code: str, subject: str, text: str, advice: str) -> Finding:
    """Return the finding for a configuration problem of a service or resource."""
    group, level = _KINDS.get(code, ("configuration", "warning"))
    return Finding(group, subject, level, text, advice, code)


def list_names(names: Iterable[str], separator: str = ", ") -> str:
    """Return the first few names in order, and the number of the others."""
    return format_list(sorted(names), NAMES_MAX, separator)
