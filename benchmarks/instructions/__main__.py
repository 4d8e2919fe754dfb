"""Builds the checkout and a release, counts the cases on both, and prints the comparison."""

import argparse
import os
import subprocess
import sys
from concurrent.futures import ProcessPoolExecutor

from benchmarks import instructions, page
from benchmarks.instructions.cases import CASES
from benchmarks.instructions.measurement import measure
from benchmarks.instructions.profiles import GROWTH_MAX, Profile, growth, is_within_budget
from benchmarks.peers import REPOSITORY, WORKERS, require
from benchmarks.sidecar_pairs import verdict
from tests.tools.record_release import RELEASES

ISTIO_GROWTH_MAX = 0.08  # of a realistic request, when Istio's metrics are turned on
NOTABLE_SHARE = 0.0005  # of the total; a function that grew by less is not listed


def _commit(name: str) -> str:
    command = ["git", "-C", REPOSITORY, "rev-parse", "--verify", "--quiet", f"{name}^{{commit}}"]
    if not (commit := subprocess.run(command, capture_output=True, text=True, check=False).stdout):
        raise argparse.ArgumentTypeError(f"{name} is not a commit of this clone; `git fetch --unshallow` may get it")
    return commit[:8]


def report(results: dict[str, list[Profile]], release: str, functions: int) -> int:
    """Print the current and the released profile of each title, and return the exit status."""
    page.print_heading("Call", "Instructions", release, "Change", "System calls", release, "Change")
    details = []
    for title, (current, released) in results.items():
        cells = []
        for unit, digits, ours, theirs in (
            ("instructions", 0, current.instructions, released.instructions),
            ("system calls", 2, current.system_calls, released.system_calls),
        ):
            cells += f"{ours.total():,.{digits}f}", f"{theirs.total():,.{digits}f}", f"{growth(ours, theirs):+.2%}"
            grown = [
                f"{added:+12,.{digits}f}  {function} (was {theirs[function]:,.{digits}f})"
                for function, added in (ours - theirs).most_common(functions)
                if added >= NOTABLE_SHARE * theirs.total()
            ]
            if grown:
                details += f"\n{title}: the functions whose {unit} grew most", *grown
        page.print_row(title, *cells)
    print(*details, "", sep="\n")
    met = all(is_within_budget(*profiles) for profiles in results.values())
    return verdict(f"less than {GROWTH_MAX:.0%} more than {release}", met=met)


def main() -> int:
    parser = argparse.ArgumentParser(".ci/run instructions", description=instructions.__doc__.splitlines()[0])
    text = "the commit to compare with; by default the last release"
    parser.add_argument("--release", type=_commit, default=RELEASES[-1], metavar="COMMIT", help=text)
    parser.add_argument("--only", nargs="+", choices=CASES, default=CASES, metavar="CASE", help=", ".join(CASES))
    parser.add_argument("--functions", type=int, default=10, help="how many of those that grew most are listed")
    options = parser.parse_args()
    require("cc", "ss", "valgrind")
    install = [REPOSITORY / ".ci/install", "compiled", "compiled_release"]
    subprocess.run(install, env=os.environ | {"RELEASE": options.release}, check=True)
    builds = "compiled", f"compiled-{options.release}"
    with ProcessPoolExecutor(WORKERS) as pool:
        runs = {name: [pool.submit(measure, name, build) for build in builds] for name in options.only}
        with_istio = pool.submit(measure, "realistic", builds[0], istio_metrics=True) if "realistic" in runs else None
        results = {CASES[name].title: [run.result() for run in pair] for name, pair in runs.items()}
    status = report(results, options.release, options.functions)
    if with_istio is not None:
        added = growth(with_istio.result().instructions, runs["realistic"][0].result().instructions)
        print(f"\nA realistic request with Istio's metrics: {added:+.2%} instructions")
        status |= verdict(f"at most {ISTIO_GROWTH_MAX:.0%} more with Istio's metrics", met=added <= ISTIO_GROWTH_MAX)
    return status


if __name__ == "__main__":
    sys.exit(main())
