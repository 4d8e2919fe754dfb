"""Turns the load generator's counts into the figures and the table."""

import itertools
import math
from collections.abc import Mapping, Sequence

import msgspec

from benchmarks.resilience.scenarios import KEYS, Scenario

RECOVERY_S_MAX = 30
WINDOW_S, SHARE_MIN = 5, 0.8  # an instance has its share again once it gets this much of it for so long
MARGIN = 2  # points above the worse of HAProxy and nginx, for a relative target
TITLES = {"mesh": "Mesh", "envoy": "Envoy", "haproxy": "HAProxy", "nginx": "nginx"}


class Second(msgspec.Struct, frozen=True, kw_only=True):
    """The calls that were due in one second. A good call succeeded within 1 s."""

    calls: int
    good: int
    posts: int
    good_posts: int
    slowest_s: float
    responses: list[int]  # of each instance
    loaded: int = 0  # keys, into a cold cache
    moved: int = 0  # calls that another instance served than the first of their session


class Result(msgspec.Struct, frozen=True, kw_only=True):
    """The figures of one proxy in one scenario."""

    percent: float
    recovery_s: float | None = None
    ejections: int | None = None
    has_stalled: bool = False  # direct calls were bad too


def bad_percent(seconds: Sequence[Second]) -> float:
    """Return the share of the calls that failed or took over 1 s."""
    return 100 - 100 * sum(one.good for one in seconds) / sum(one.calls for one in seconds)


def share(seconds: Sequence[Second], instance: int = 0) -> float:
    """Return the fraction of the calls to which an instance responded."""
    return sum(one.responses[instance] for one in seconds) / sum(one.calls for one in seconds)


def recovery_s(after: Sequence[Second], size: int) -> float:
    """Return the second in which the first instance got its share again, or infinity."""
    for start in range(len(after) - WINDOW_S + 1):
        if after[start].responses[0] and share(after[start : start + WINDOW_S]) * size >= SHARE_MIN:
            return start
    return math.inf


def pauses(seconds: Sequence[Second], size: int) -> int:
    """Return how often an instance got no request for a second or more, which is how an ejection looks from outside."""
    runs = (itertools.groupby(bool(one.responses[instance]) for one in seconds) for instance in range(size))
    return sum(not is_used for run in runs for is_used, _ in run)


def evaluate(scenario: Scenario, during: Sequence[Second], after: Sequence[Second]) -> Result:
    """Return the figures of a proxy's calls during the event and after it."""
    size = scenario.size
    if scenario.event.fault == "none":
        deviation = max(abs(share(during, instance) * size - 1) for instance in range(size))
        return Result(percent=100 * deviation, ejections=pauses(during, size))
    if scenario.event.fault == "cold":
        return Result(percent=100 - 100 * sum(one.loaded for one in during) / KEYS)
    if scenario.event.fault == "pause":
        return Result(percent=100 * sum(one.moved for one in during) / sum(one.calls for one in during))
    percent = 100 * share(during) if scenario.event.fault == "slow" else bad_percent(during)
    return Result(percent=percent, recovery_s=recovery_s(after, size) if after else None)


def details(seconds: Sequence[Second]) -> str:
    """Describe the bad calls by method and by time."""
    posts, bad_posts = sum(one.posts for one in seconds), sum(one.posts - one.good_posts for one in seconds)
    others, bad = sum(one.calls for one in seconds) - posts, sum(one.calls - one.good for one in seconds)
    when = [f"{at}:{one.calls - one.good}" for at, one in enumerate(seconds) if one.good < one.calls]
    return (
        f"bad: {bad_posts} of {posts} POSTs, {bad - bad_posts} of {others} others; "
        f"slowest {max(one.slowest_s for one in seconds):.2f} s; "
        f"by second: {' '.join(when[:20]) or '-'}{' ...' * (len(when) > 20)}"
    )


def table(results: Mapping[Scenario, Mapping[str, Result]]) -> list[str]:
    """Return the table's lines. Each cell has a figure for each size, and lower is better."""
    proxies = list(next(iter(results.values())))
    sizes = sorted({one.size for one in results})
    lines = [
        f"| One of {'/'.join(map(str, sizes))} instances | {' | '.join(map(TITLES.get, proxies))} | Target | Met |"
    ]
    lines.append("|---" * (len(proxies) + 3) + "|")

    def add(title: str, field: str, scenarios: list[Scenario], limit: float | None, digits: int) -> None:
        if not (measured := [one for one in scenarios if getattr(results[one][proxies[0]], field) is not None]):
            return
        cells = {
            proxy: [
                round(max(getattr(results[one][proxy], field) for one in measured if one.size == size), digits)
                for size in sizes
            ]
            for proxy in proxies
        }
        texts = ("/".join("never" if math.isinf(one) else f"{one:g}" for one in cell) for cell in cells.values())
        stall = " (the machine stalled)" if any(results[one][proxies[0]].has_stalled for one in measured) else ""
        peers = zip(*(cells[one] for one in ("haproxy", "nginx") if one in cells), strict=True)
        limits = [max(theirs) + MARGIN for theirs in peers] if limit is None else [limit]
        target = "/".join(f"{one:g}" for one in limits) or "-"
        lines.append(f"| {title}{stall} | {' | '.join(texts)} | {target} | {_verdict(cells, limits)} |")

    ordered = sorted(results, key=lambda one: one.number)
    for event, scenarios in itertools.groupby(ordered, lambda one: one.event):
        add(event.title, "percent", list(scenarios), event.percent_max, 1)
    add("None sick: ejections", "ejections", ordered, 0, 0)
    add("Slowest recovery, seconds", "recovery_s", ordered, RECOVERY_S_MAX, 0)
    return lines


def _verdict(cells: Mapping[str, list[float]], limits: list[float]) -> str:
    if "mesh" not in cells or not limits:
        return "-"
    if any(ours > limit for ours, limit in zip(cells["mesh"], itertools.cycle(limits))):
        return "**no**"
    is_behind = any(ours > theirs for cell in cells.values() for ours, theirs in zip(cells["mesh"], cell, strict=True))
    return "behind" if is_behind else "yes"
