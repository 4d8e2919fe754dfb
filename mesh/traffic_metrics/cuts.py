"""The reasons why a service's own sidecar resets a TCP connection.

The caller's sidecar cannot tell such a reset from one by the application. The service's sidecar therefore counts it,
and the merged report takes it out of the failures.
"""

from typing import Final, Literal, get_args

from mesh.traffic_metrics.counts import Counts

# Agents exchange their positions, so a new one goes last.
CutReason = Literal["idle", "age", "denied", "untrusted", "revoked", "listener", "outdated"]
CUT_REASONS: Final[tuple[CutReason, ...]] = get_args(CutReason)
_ROUTINE: Final = ("idle", "age")  # a pool expects these

CUT_TEXTS: Final[dict[str, str]] = {
    "idle": "they reached their idle timeout",
    "age": "they reached their maximum duration",
    "denied": "the rules now deny them",
    "untrusted": "their certificates are no longer trusted, as after `mesh connect ca retire`",
    "revoked": "their certificates were revoked",
    "listener": "their listener was removed, or the drain of a replaced worker ended",
    "outdated": "an operator closed the connections with an outdated protocol or route",
}


def cuts_of(counts: Counts) -> dict[str, int]:
    """Return the number of connections for each reason, the most frequent first."""
    found = [(reason, count) for reason, count in zip(CUT_REASONS, counts.cuts, strict=False) if count]
    return dict(sorted(found, key=lambda item: -item[1]))


def abrupt_cuts(cuts: dict[str, int]) -> dict[str, int]:
    """Return the cuts that no timeout has announced."""
    return {reason: count for reason, count in cuts.items() if reason not in _ROUTINE}
