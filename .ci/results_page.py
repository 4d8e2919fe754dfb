"""Generates the manual's page of test results from the saved results."""

from collections.abc import Iterator, Mapping, Sequence

Row = Mapping[str, str]

_INTRODUCTION = """\
# Test results

This page shows which of Mesh's test suites, called jobs, {version} has passed. [Feature maturity](maturity.md) shows
what those tests prove about each feature. In a checkout, `.ci/README.md` describes the jobs, and
`.ci/run all` runs them.

`.ci/run status --save` generates this page from the recorded results, and each release replaces it.

## Jobs

Each row is the latest complete run of a job. After a fix, only the jobs that it concerns run again, so the commits
differ.

At the size `small`, seeded searches run a tenth of their seeds, and the seed selects some of the costliest tests. The
size `full` runs everything. The build applies to the jobs that install Mesh's packages or its image: `optimized` is the
build that `make packages` gives you.
"""


def page(version: str, jobs: Sequence[str], rows: Sequence[Row]) -> str:
    """Return the page of a version. `rows` may include those of other versions."""
    own = [row for row in rows if row["version"] == version]
    lines = (*_results(own), *_omissions(jobs, own))
    return "\n".join((_INTRODUCTION.format(version=version), *lines)).rstrip() + "\n"


def _results(rows: Sequence[Row]) -> Iterator[str]:
    yield "| Job | Result | Size | Seed | Build | Duration | Commit |"
    yield "|---|---|---|---|---|---|---|"
    for row in rows:
        result = "Passed" if row["result"] == "passed" else "**Failed**"
        cells = result, row["size"], row["seed"], row["build"], _duration(int(row["seconds"]))
        yield f"| `{row['job']}` | {' | '.join(cells)} | `{row['commit']}` |"
    passed = sum(row["result"] == "passed" for row in rows)
    total = _duration(sum(int(row["seconds"]) for row in rows))
    yield f"\n{passed} of these {len(rows)} runs have passed. Their durations add up to {total}."
    yield "Several jobs run at a time, so the whole check takes less.\n"


def _omissions(jobs: Sequence[str], rows: Sequence[Row]) -> Iterator[str]:
    sizes = {job: {row["size"] for row in rows if row["job"] == job} for job in jobs}
    missing = ", ".join(f"`{job}`" for job in sorted(jobs) if not sizes[job])
    yield "## What did not run\n"
    yield f"These jobs have no result for this release: {missing}.\n" if missing else "Every job has run.\n"
    if small_count := sum(sizes[job] == {"small"} for job in jobs):
        yield f"The full size did not run for {small_count} of the jobs above.\n"


def _duration(seconds: int) -> str:
    hours, minutes = divmod(round(seconds / 60), 60)
    return f"{seconds} s" if seconds < 90 else f"{hours} h {minutes} min" if hours else f"{minutes} min"
