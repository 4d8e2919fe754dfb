"""The health model: each instance has one rank, which decides when proxies call it.

| Rank | Cause | Standby | Last resort | Panic mode |
|---|---|---|---|---|
| `healthy` | Its checks pass | | | |
| `silent` | Its agent does not respond to gossip, and its sidecar follows its checks | yes | yes | yes |
| `doubtful` | Only its port check fails, or its failure may have ended unnoticed | yes | | yes |
| `starting` | A container's HEALTHCHECK does not pass | | yes | yes |
| `terminating` | Its pod is terminating, and still serves | | yes | |
| `stopping` | A container or unit stops or restarts, and its sidecar may hold calls | | yes, last | |
| `failing` | Another check fails, or nobody can run its checks | | | yes |
| `unready` | Its pod is not ready | | | |
| `withdrawn` | Maintenance, a weight of 0, no port, or no mesh gateway that leads to it | | | |

A standby gets calls while the healthy instances are in trouble (`mesh.proxy.routing.failover`), and a silent one also
keeps its hashed calls. While a target has no healthy instance, the renderer promotes its last resorts to the rank
`last_resort`.

Workers outlive their agent, so a silent instance may still serve. Its last results then show nothing, because a check
can state a role that has since moved. The caller does not guess: the instance's own sidecar decides on each such call
(`mesh.proxy.health.confirmation`). Its host may also be dead, so it comes after every healthy instance, in any locality
and in any failover target. A low priority would not do that: part of the load spills to the next priority as soon as a
few instances are unhealthy or ejected.

A host that reaches no server cannot learn that an instance on another host has recovered. Such an instance is then
doubtful, and a last resort after all others, if its sidecar can decide (`mesh.proxyconfig.targets.standbys`).

Only connections with mTLS use a standby or a last resort, because another machine may have a dead host's address.
"""

from typing import Final, Literal

from mesh.model.catalog import SIDECAR_KIND
from mesh.model.check import SERF_HEALTH_ID, Check, CheckCause, ServiceHealth
from mesh.model.envoy_rules import ENVOY_RULES_KEY
from mesh.model.kubernetes_services import is_from_kubernetes
from mesh.model.reserved import is_unconfirmed_role, maintenance_target

Rank = Literal[
    "healthy", "last_resort", "silent", "doubtful", "starting", "terminating", "stopping", "failing", "unready",
    "withdrawn",
]  # fmt: skip
IN_USE: Final[tuple[Rank, ...]] = ("healthy", "last_resort")
STANDBYS: Final[tuple[Rank, ...]] = ("silent", "doubtful")
RUNNING_LAST_RESORTS: Final[tuple[Rank, ...]] = ("starting", "terminating")
LAST_RESORTS: Final[tuple[Rank, ...]] = (*RUNNING_LAST_RESORTS, "silent", "stopping")
FAILING_CHECKS: Final[tuple[Rank, ...]] = ("doubtful", "starting", "failing")
OUT_OF_SERVICE: Final[tuple[Rank, ...]] = ("terminating", "stopping", "unready", "withdrawn")  # even in panic mode

# Only Mesh's own judgement is against a workload whose failing checks have these causes.
EXCUSED_CAUSES: Final[frozenset[CheckCause]] = frozenset(
    ("starting", "unregistered", "unhealthy_container", "stopping")
)
POD_CAUSES: Final[frozenset[CheckCause]] = frozenset(("not_ready", "terminating"))


def rank_of(row: ServiceHealth, *, only_passing: bool = False) -> Rank:
    """Return the rank of an instance. With `only_passing`, or a `Warning` weight of 0, a check that warns fails it."""
    critical = [check for check in row.checks if check.status == "critical"]
    warns, weights = has_warning(row), row.service.weights
    if any(map(shows_maintenance, critical)) or not (warns or weights.passing):
        return "withdrawn"
    own = [check for check in critical if not shows_silence(check)]
    causes, has_agent = {check.cause or "" for check in own}, len(own) == len(critical)
    is_unready = bool(own) and (is_from_kubernetes(row.service) or not causes.isdisjoint(POD_CAUSES))
    if warns and (only_passing or not weights.warning):
        return "unready" if is_unready else "failing"
    if not has_agent:
        return "unready" if is_unready else "silent" if _may_serve_alone(row, has_failed=bool(own)) else "failing"
    if not own:
        return "healthy"
    if causes == {"stopping"}:
        return "stopping"
    if causes <= EXCUSED_CAUSES:
        return "starting"
    if is_unready:
        return "terminating" if causes == {"terminating"} else "unready"
    return "doubtful" if causes == {"port_closed"} else "failing"


def confirms_calls(row: ServiceHealth) -> bool:
    """Return whether an instance's sidecar decides on calls with a condition. Envoy and one without checks do not."""
    is_typed = any(check.cause is not None for check in row.checks)
    return is_typed and row.service.kind == SIDECAR_KIND and ENVOY_RULES_KEY not in row.service.meta


def _may_serve_alone(row: ServiceHealth, *, has_failed: bool) -> bool:
    """Return whether callers may try an instance whose agent is silent."""
    if confirms_calls(row):
        return all(check.is_repeatable for check in row.checks if not shows_silence(check))
    # A gateway has no role, and a built-in sidecar for which the agent runs no check has no result that could change.
    is_envoy_sidecar = row.service.kind == SIDECAR_KIND and ENVOY_RULES_KEY in row.service.meta
    return not has_failed and bool(row.service.kind) and not is_envoy_sidecar


def has_warning(row: ServiceHealth) -> bool:
    """Return whether one of an instance's checks warns."""
    return any(check.status == "warning" for check in row.checks)


def is_silent(row: ServiceHealth) -> bool:
    """Return whether an instance may still get calls, although its agent does not respond to gossip."""
    return rank_of(row) == "silent"


def as_last_resort(row: ServiceHealth) -> ServiceHealth:
    """Return an instance that may still serve without its critical checks, and any other row as it is."""
    if rank_of(row) not in LAST_RESORTS:
        return row
    return ServiceHealth(row.node, row.service, tuple(check for check in row.checks if check.status != "critical"))


def shows_maintenance(check: Check) -> bool:
    """Return whether a check stands for the maintenance of a node, an instance or a sidecar's application."""
    return maintenance_target(check.check_id) is not None or check.cause == "maintenance"


def shows_silence(check: Check) -> bool:
    """Return whether a check stands for an agent that has failed, or that has not synced since."""
    return check.check_id == SERF_HEALTH_ID or is_unconfirmed_role(check.check_id)
