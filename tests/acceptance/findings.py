"""The exact findings of `mesh check` in a healthy cluster."""

import json
from collections import Counter
from collections.abc import Callable, Iterable

from tests.support.agents.processes import wait_until

SETTLE_S = 90  # the failures of a deployment leave the window of one minute
# These describe the machine that runs the tests, its load, and a build with MESH_COMPILE=0.
_OF_MACHINE = """disk-low host-disk-low memory-low files-low host-files-low host-clock-unsynchronized gossip-timeouts
sandbox-gap not-compiled"""

_OF_ONE_SERVER = ("hint single-server: losses", "hint backups-not-copied: backup copies")
OF_CHART = (*_OF_ONE_SERVER, "hint no-recovery-key: recovery key")
OF_MESH_INIT = (*_OF_ONE_SERVER, "warning recovery-key-unconfirmed: recovery key")


def _label(row: dict) -> str:
    return f"{'hint' if row['Result'] == 'ok' else row['Result']} {row['Code']}: {row['Name']}"


def shown_findings(output: str) -> list[dict]:
    """Return the problems and hints in the output of `mesh check -format=json`, without those of the machine."""
    rows = json.JSONDecoder().raw_decode(output, output.index("{"))[0]["Findings"]
    return [row for row in rows if (row["Result"] != "ok" or row["Fix"]) and row["Code"] not in _OF_MACHINE.split()]


def difference(output: str, expected: Iterable[str], concerns: Callable[[dict], bool]) -> str:
    """Describe how the output of `mesh check -format=json` differs from `expected`, or return "" if it does not."""
    try:
        shown = list(filter(concerns, shown_findings(output)))
    except ValueError, KeyError:
        return f"mesh check printed no findings:\n{output}"
    found, wanted = Counter(map(_label, shown)), Counter(expected)
    if found == wanted:
        return ""
    lines = [f"- {label}" for label in (wanted - found).elements()]
    for row in shown:
        mark = "+" if _label(row) in found - wanted else " "
        lines.append(f"{mark} {_label(row)}\n      {row['Text']}\n      -> {row['Fix']}")
    return "\n".join(lines)


def assert_findings(
    check: Callable[[str], str], expected: dict[str, Iterable[str]], concerns: Callable[[dict], bool] = bool
) -> None:
    """Wait until each host has exactly its `expected` failures, warnings, unknowns and hints.

    `check` returns the JSON output on a host. A failure shows the differences of all hosts.
    """
    reports: list[str] = []

    def are_equal() -> bool:
        differences = {host: difference(check(host), labels, concerns) for host, labels in expected.items()}
        reports[:] = [f"On {host} (- missing, + unexpected):\n{text}" for host, text in differences.items() if text]
        return not reports

    wait_until(are_equal, timeout_s=SETTLE_S, interval_s=5, why=lambda: "\n\n".join(reports))
