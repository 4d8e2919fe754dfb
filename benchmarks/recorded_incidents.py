"""Measure how often the ranking of suspects names the cause of a recorded slowdown.

Run `python -m benchmarks.recorded_incidents FILE`. The file is a JSON list of incidents. Each has its `kind`, its
`cause`, a normal minute `base`, and the `minutes` from the fault on, which may be null. A minute maps `CALLER>SERVICE`
to the number of calls, their total milliseconds and a histogram with Mesh's buckets. An entry's caller is empty.
"""

import argparse
import json
from pathlib import Path

from mesh.traffic_metrics.counts import Counts
from mesh.traffic_metrics.report import EdgeMetrics
from mesh.traffic_metrics.suspects import rank
from mesh.traffic_metrics.trends import Period, Trend

NOT_SLOWDOWNS = ("return", "exception")
Minute = dict[str, tuple[int, float, list[int]]]


def counts_in(minute: Minute, pair: str) -> Counts:
    """Return the calls of one edge."""
    calls, total_ms, latencies = minute.get(pair, (0, 0.0, []))
    return Counts(requests=calls, total_ms=total_ms, latencies=tuple(latencies))


def suspects_in(minute: Minute, base: Minute) -> list[str]:
    """Return the suspects, the likeliest first."""
    edges = []
    for pair in minute | base:
        caller, service = pair.split(">")
        trend = Trend(normal=Period(counts=counts_in(base, pair)))
        edges.append(EdgeMetrics(caller, service, "http", 0.0, counts_in(minute, pair), trend=trend))
    return [suspect.service for suspect in rank(edges).suspects]


def main() -> None:
    """Rank the last minute of each incident, unless that is its first, and print the misses and the totals."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("file", type=Path)
    first, among, alarms = [], [], []
    for incident in json.loads(parser.parse_args().file.read_text()):
        minutes = list(filter(None, incident["minutes"][1:]))
        if not minutes or not incident["base"]:
            continue
        named, cause = suspects_in(minutes[-1], incident["base"]), incident["cause"]
        if incident["kind"] in NOT_SLOWDOWNS:
            alarms.append(bool(named))
        else:
            first.append(named[:1] == [cause])
            among.append(cause in named)
        if named != ([] if incident["kind"] in NOT_SLOWDOWNS else [cause]):
            print(f"{incident['kind']} in {cause}: {', '.join(named) or 'no suspect'}")
    print(f"{len(first)} slowdowns: {sum(first)} named first, {sum(among)} among three")
    print(f"{len(alarms)} other incidents: {sum(alarms)} with a suspect")


if __name__ == "__main__":
    main()
