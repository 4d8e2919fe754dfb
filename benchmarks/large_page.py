"""The web page with 500 services and 2,000 calls between them: until its first picture, an update, the tab's memory.

In Chromium, from an agent here; what the mesh would answer is made up, and answered within the browser's process. The
picture is there with the first row of the table and the first service drawn; an update is the longest that the page was
busy at one piece after other numbers came, 50 ms or less where it says 50.
"""

import itertools
import json
import random
import re
import tempfile
from datetime import UTC, datetime
from pathlib import Path
from statistics import median

from tests.support.agents.processes import AgentProcess
from tests.support.host.browsers import chromium

SERVICES, INSTANCES, CALLS = 500, 10, 2000
VISITS = 5
FIRST_MS_MAX, UPDATE_MS_MAX, TAB_MIB_MAX = 1000.0, 100.0, 150.0
UPDATE_MS = 15_000  # within which the page asks again
SETTLE_MS = 2_000
_WATCH = """
  window.seen = {}; window.busy = [50]; // what is shorter is not told
  new MutationObserver(() => {
    if (!seen.table && document.querySelector('main tbody tr')) seen.table = performance.now();
    if (!seen.picture && document.querySelector('mesh-graph a')) seen.picture = performance.now();
  }).observe(document, { childList: true, subtree: true });
  new PerformanceObserver((list) => busy.push(...list.getEntries().map((one) => one.duration)))
    .observe({ entryTypes: ['longtask'] });
"""


def _sums(rate: float, failed: int = 0) -> dict[str, object]:
    return {
        "Protocol": "http", "Rate": rate, "Requests": int(rate * 60) + failed, "Failed": failed, "ClientErrors": 0,
        "Denied": 0, "FailedAtLeast": 0.2 if failed else 0.0, "P50Ms": 12.0, "P99Ms": 90.0, "Atmost": False,
        "LastAt": datetime.now(UTC).isoformat(),
    }  # fmt: skip


def _answers() -> dict[str, object]:
    rng = random.Random(1)
    names = [f"{team}-{number}" for number, team in zip(range(SERVICES), itertools.cycle(("shop", "pay", "data")))]
    pairs: set[tuple[int, int]] = set()
    while len(pairs) < CALLS:  # most call services that are near behind them
        caller = rng.randrange(SERVICES - 1)
        pairs.add((caller, min(SERVICES - 1, caller + 1 + int(rng.expovariate(8 / SERVICES)))))
    edges = [
        {"Source": names[caller], "Destination": names[called], **_sums(rng.expovariate(0.05), 40 if number < 2 else 0)}
        for number, (caller, called) in enumerate(sorted(pairs))
    ]
    service = {"Kind": "", "Protocol": "http", "Instances": INSTANCES, "Passing": INSTANCES, "Warning": 0}
    service |= {"Critical": 0, "Tags": ["v1"], "InMesh": True, "Since": None, "Why": ""}
    at = {"At": datetime.now(UTC).isoformat()}
    return {
        "overview": at | {
            "Datacenter": "dc1", "Leader": "10.0.0.1:8300", "Servers": 3, "Nodes": 50, "NodesFailing": 0, "ACLs": "off",
            "Encrypted": True, "Services": [{"Name": name} | service for name in names],
        },
        "traffic": at | {
            "WindowS": 60, "Missing": [], "Edges": edges, "Services": [{"Name": name} | _sums(50.0) for name in names],
        },
        "history": {"Missing": [], "Minutes": [], "Changes": []},
    }  # fmt: skip


def _tab_mib() -> float:
    """Of the largest process that shows pages: Chromium keeps a small one in reserve."""
    sizes = [0]
    for process in Path("/proc").glob("[0-9]*"):
        try:
            if b"--type=renderer" in (process / "cmdline").read_bytes():
                found = re.search(r"Pss:\s+(\d+)", (process / "smaps_rollup").read_text())
                sizes.append(int(found[1]) if found else 0)
        except OSError:
            continue  # it has ended
    return max(sizes) / 1024


def main() -> int:
    """Prints the medians; 0 when they are within the bars."""
    answers = _answers()

    def answer(route) -> None:
        if "index=" not in route.request.url:  # else it waits for a change that never comes
            name = route.request.url.partition("/v1/mesh/")[2].partition("?")[0]
            headers = {"Content-Type": "application/json", "X-Consul-Index": "5"}
            route.fulfill(status=200, headers=headers, body=json.dumps(answers[name]))

    first, updates, sizes = [], [], []
    with tempfile.TemporaryDirectory(prefix="mesh-bench-") as folder, chromium() as browser:
        agent = AgentProcess("n1", Path(folder), "-dev")
        agent.start()
        try:
            agent.wait_ready()
            for _ in range(VISITS):
                with browser.visit(agent.url) as visit:
                    visit.page.set_viewport_size({"width": 1440, "height": 900})
                    visit.page.route(re.compile("/v1/mesh/(overview|traffic|history)"), answer)
                    visit.page.add_init_script(_WATCH)
                    visit.page.goto(f"{agent.url}/ui/")
                    visit.page.wait_for_selector("main tbody tr")
                    visit.page.wait_for_selector("mesh-graph a")
                    first.append(visit.page.evaluate("Math.max(seen.table, seen.picture)"))
                    visit.page.wait_for_timeout(1000)
                    for edge in answers["traffic"]["Edges"]:
                        edge["Rate"] *= 1.01
                    visit.page.evaluate("busy = [50]")
                    with visit.page.expect_response(re.compile("/v1/mesh/traffic"), timeout=UPDATE_MS):
                        pass  # it asks again by itself
                    visit.page.wait_for_timeout(SETTLE_MS)
                    updates.append(visit.page.evaluate("Math.max(...busy)"))
                    sizes.append(_tab_mib())
                    visit.page.unroute_all(behavior="ignoreErrors")
        finally:
            agent.kill()
    rows = (
        ("first picture", first, FIRST_MS_MAX, "ms"),
        ("an update, busy at a piece", updates, UPDATE_MS_MAX, "ms"),
        ("the tab", sizes, TAB_MIB_MAX, "MiB"),
    )
    print(f"The web page with {SERVICES} services and {CALLS:,} calls between them, {VISITS} visits")
    for what, values, most, unit in rows:
        spread = f"{min(values):.0f} to {max(values):.0f}"
        print(f"  {what:28} {median(values):6.0f} {unit} ({spread}; at most {most:.0f})")
    return 0 if all(median(values) <= most for _, values, most, _ in rows) else 1


if __name__ == "__main__":
    raise SystemExit(main())
