"""The first finding of `mesh check` names each fault under steady load, and Mesh does not call the shop healthy."""

import math
import time

import pytest

from tests.acceptance.on_hosts.diagnosis import RECORDS, describe, diagnose, identity, is_suspect, read
from tests.acceptance.on_hosts.faults import FAULTS
from tests.acceptance.on_hosts.load import customers
from tests.support.agents.processes import wait_until

pytestmark = pytest.mark.drill

LIMIT_S = 90
STEADY_S = 15  # for which it must stay first, so that the restart which begins a fault does not count
RECOVERY_S = 75  # a symptom leaves the window of one minute
POLL_S = 5


@pytest.fixture(scope="module")
def load(shop):
    """Start the load, and wait until the agents have a finished minute of it."""

    def has_normal():
        counts = [minute["Requests"] for minute in read(shop, "history?service=warehouse")["Minutes"][-3:]]
        return len(counts) == 3 and all(counts)

    with customers(shop) as started:
        wait_until(has_normal, timeout_s=300, interval_s=POLL_S)
        yield started


def poll(shop, name, limit_s):
    """Yield the seconds since the first poll and the diagnosis, up to the last one that is finished within a limit."""
    began_s = time.monotonic()
    while True:
        polled_s = time.monotonic()
        diagnosis = diagnose(shop)
        diagnosis.save(name, waited_s := time.monotonic() - began_s)
        if waited_s > limit_s:
            return
        yield waited_s, diagnosis
        time.sleep(max(0, polled_s + POLL_S - time.monotonic()))


def new_findings(diagnosis, before):
    known = set(map(identity, before.findings))
    return [finding for finding in diagnosis.findings if identity(finding) not in known]


def recover(shop, name, before):
    """Wait until the fault's findings have ended. One that stays is left to compete with those of the next fault."""
    shop.wait_until_serving()
    for _, diagnosis in poll(shop, f"{name}-recovery", RECOVERY_S):
        codes = {finding["Code"] for finding in new_findings(diagnosis, before)}
        if codes <= {"calls-denied"} and not any(map(is_suspect, diagnosis.findings)):
            return


@pytest.mark.usefixtures("load")
@pytest.mark.parametrize("name", FAULTS)
def test_the_first_finding_names_the_fault(shop, name):
    fault, before, named_s = FAULTS[name], diagnose(shop), None
    try:
        with fault.inject(shop):
            for waited_s, diagnosis in poll(shop, name, LIMIT_S + STEADY_S):
                first = diagnosis.findings[0]
                named_s = (named_s or waited_s) if fault.is_named_by(first) else None
                is_called_healthy = not new_findings(diagnosis, before) or "services are healthy" in diagnosis.summary
                if named_s and waited_s >= named_s + STEADY_S and not is_called_healthy:
                    break
        result = f"named after {named_s:.0f} s" if named_s else "missed"
        result += f"{', called healthy' * is_called_healthy}, load average {diagnosis.load_average:.1f}"
        with (RECORDS / "results.txt").open("a") as results:
            print(f"{name}: {result}: {describe(first)}", file=results)
    finally:
        recover(shop, name, before)
    findings = "\n".join(map(describe, diagnosis.findings))
    assert (named_s or math.inf) <= LIMIT_S, f"another finding is first:\n{findings}"
    assert not is_called_healthy, diagnosis.summary


def test_traffic_that_has_stopped_is_shown(shop, load):
    load.stopping.set()
    assert any(
        "Calls have stopped" in diagnosis.summary and "traffic-stopped" in (row["Code"] for row in diagnosis.findings)
        for _, diagnosis in poll(shop, "stopped-traffic", LIMIT_S)
    )
