"""Raft under random faults for as long as there is time: `.ci/run soak --seconds 3600 --first 100000`."""

from __future__ import annotations

import argparse
import sys
import time

from tests.sim.raft_chaos import simulate

REPORT_S = 30.0


def main() -> int:
    """Runs one seed after the other; 1 at the first that fails."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=300.0, help="how long to run")
    parser.add_argument("--first", type=int, default=1000, help="the first seed; the tests have those below 200")
    given = parser.parse_args()
    began = reported = time.monotonic()
    seed, events = given.first, 0
    while (now := time.monotonic()) - began < given.seconds:
        if now - reported >= REPORT_S:
            reported = now
            print(f"{seed - given.first} seeds, {(seed - given.first) / (now - began):.1f} seeds/s", flush=True)
        try:
            events += simulate(seed).events
        except Exception as error:
            print(f"seed {seed} fails after {seed - given.first} good ones: {error!r}\nagain: --first {seed}")
            raise
        seed += 1
    count, took_s = seed - given.first, time.monotonic() - began
    print(f"{count} seeds from {given.first} on, all 13 invariants held after each of {events} events")
    print(f"{count / took_s:.1f} seeds/s, {events / took_s:.0f} events/s")
    return 0


if __name__ == "__main__":
    sys.exit(main())
