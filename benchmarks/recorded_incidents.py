"""Measure how often the ranking of suspects names the cause of a recorded slowdown, and how often an innocent service.

Run `python -m benchmarks.recorded_incidents FILE`. The file is a JSON list of incidents. Each has its `kind`, its
`cause`, a normal minute `base`, and the `minutes` from the fault on, which may be null. A minute maps `CALLER>SERVICE`
to the number of calls, their total milliseconds and a histogram with Mesh's buckets. An entry's caller is empty.

The replay feeds an agent's history with a poll every ten seconds. The recordings have no times within a minute, so each
call goes to a random poll of its minute, and each incident is replayed with several seeds.
"""

import argparse
import json
import random
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import median_low

from mesh.traffic_metrics.counts import Counts
from mesh.traffic_metrics.history import report_with_trends
from mesh.traffic_metrics.memory import Counted, Memory, Shown
from mesh.traffic_metrics.report import MetricsRequest
from mesh.traffic_metrics.suspects import rank
from mesh.traffic_metrics.trends import estimate_ms

NOT_SLOWDOWNS = ("return", "exception")
NORMAL_MINUTES = 3  # repetitions of `base`
POLLS, POLL_S = 6, 10.0
Minute = dict[str, tuple[int, float, list[int]]]


def polls_of(minute: Minute, rng: random.Random) -> Iterator[dict[str, Counts]]:
    """Deal a minute's calls to its polls. Each call has its bucket's share of the total time."""
    polls: list[dict[str, Counts]] = [defaultdict(Counts) for _ in range(POLLS)]
    for pair, (_, total_ms, latencies) in minute.items():
        for bucket, calls in enumerate(latencies):
            for poll, count in Counter(rng.choices(range(POLLS), k=calls)).items():
                part = (*[0] * bucket, count)
                part_ms = total_ms * estimate_ms(part) / estimate_ms(latencies)
                polls[poll][pair] += Counts(requests=count, latencies=part, total_ms=part_ms)
    return iter(polls)


def suspects_after(minutes: Sequence[Minute], rng: random.Random) -> list[str]:
    """Replay the minutes, and return the suspects at their end, the likeliest first."""
    memory, now = Memory(), 0.0
    totals: dict[str, Counts] = defaultdict(Counts)
    memory.take({1: Shown(0.0, ())}, now, now)
    for poll in (poll for minute in minutes for poll in polls_of(minute, rng)):
        now += POLL_S
        for pair, counts in poll.items():
            totals[pair] += counts
        rows = []
        for number, (pair, counts) in enumerate(totals.items()):
            caller, service = pair.split(">")
            rows.append(Counted(number, caller, service, "http", counts))
        memory.take({1: Shown(now, tuple(rows))}, now, now)
    return [suspect.service for suspect in rank(report_with_trends(memory, MetricsRequest()).edges).suspects]


def outcome_of(named: Sequence[str], cause: str) -> str:
    """Classify the suspects of one incident."""
    if not named:
        return "no suspect"
    if cause not in named:
        return "only wrong suspects"
    if named[0] != cause:
        return "the cause after a wrong suspect"
    return "the cause, and then a wrong suspect" if named[1:] else "only the cause"


def main() -> None:
    """Rank the last minute of each incident, unless that is its first. Print the first seed's misses and the totals."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("file", type=Path)
    parser.add_argument("--seeds", type=int, default=5)
    arguments = parser.parse_args()
    counts: dict[tuple[str, str], list[int]] = defaultdict(lambda: [0] * arguments.seeds)
    for incident in json.loads(arguments.file.read_text()):
        if not any(incident["minutes"][1:]) or not incident["base"]:
            continue
        minutes = [*[incident["base"]] * NORMAL_MINUTES, *filter(None, incident["minutes"])]
        group, cause = "other incidents" if incident["kind"] in NOT_SLOWDOWNS else "slowdowns", incident["cause"]
        for seed in range(arguments.seeds):
            named = suspects_after(minutes, random.Random(seed))
            for outcome in ("all", outcome_of(named, cause), *["the cause first"] * (named[:1] == [cause])):
                counts[group, outcome][seed] += 1
            if not seed and named != [cause] and (named or group == "slowdowns"):
                calls = sum(row[0] for pair, row in minutes[-1].items() if pair.endswith(f">{cause}"))
                print(f"{incident['kind']} in {cause} ({calls} calls a minute): {', '.join(named) or 'no suspect'}")
    for (group, outcome), values in sorted(counts.items()):
        print(f"{group}, {outcome}: {median_low(values)} (from {min(values)} to {max(values)})")


if __name__ == "__main__":
    main()
