"""Each rule takes effect on each path, or `mesh explain` and `mesh apply` say that it does not."""

import pytest

from tests.agent.paths.columns import (
    COLUMNS,
    Column,
    DiscoveredAddress,
    ExternalHost,
    Gateway,
    ShortName,
    UndeclaredPort,
    UpstreamPort,
    running,
)
from tests.agent.paths.peers import GRPC, PROTOCOLS
from tests.agent.paths.rows import ROWS, Row
from tests.agent.paths.table import NO, OWN, TABLE, YES

pytestmark = [pytest.mark.slow, pytest.mark.extended, pytest.mark.sources]


async def observe(column: Column, row: Row, manifests) -> str:
    """Return whether a rule takes effect, or else how the reports contradict the traffic."""
    notes = await column.apply(manifests)
    results = (await column.explain())["IneffectiveRules"]
    explained = [result for result in results if result["Path"] == column.path and row.kind in result["Rules"]]
    if await row.probe(column):
        noted = [note for note in notes if "no effect" in note]
        return f"takes effect, but is reported: {explained} {noted}" if explained or noted else YES
    if not explained:
        return f"has no effect, but `mesh explain` reports only {results}"
    # At an external host, such a rule selects no sidecar on any path.
    expected = "no service with a sidecar" if isinstance(column, ExternalHost) else explained[0]["Place"]
    if manifests and not any(expected in note and (row.kind in note or "sidecar" in expected) for note in notes):
        return f"has no effect, but `mesh apply` notes only {notes}"
    return NO


async def cell(column: Column, row: Row) -> str:
    result = await observe(column, row, row.for_service(column))
    if result == NO and isinstance(column, Gateway) and (own := row.for_gateway(column)):
        result = await observe(column, row, own)
        return OWN if result == YES else result
    return result


@pytest.mark.parametrize("protocol", PROTOCOLS)
@pytest.mark.parametrize("kind", COLUMNS, ids=lambda kind: kind.__name__)
async def test_the_table_is_true(kind, protocol, tmp_path, autojump_clock):
    expected = {title: cells[kind] for title, cells in TABLE.items()}
    if (kind.title, protocol) == ("Ingress", GRPC):
        expected["Retries"] = NO  # as in nginx, `proxy-next-upstream` reads no gRPC status
    async with running(kind, protocol, tmp_path) as column:
        found = {row.title: await cell(column, row) for row in ROWS}
    wrong = [
        f"{title}: not {expected[title]}, but {result}" for title, result in found.items() if result != expected[title]
    ]
    assert not wrong, "\n".join(wrong)


@pytest.mark.opposite_setting("move_dialed_calls", reason="tests the reports without it")
@pytest.mark.parametrize("kind", [ShortName, UndeclaredPort, DiscoveredAddress], ids=lambda kind: kind.__name__)
async def test_the_reports_are_true_if_dialed_calls_do_not_move(kind, tmp_path, autojump_clock):
    async with running(kind, GRPC, tmp_path) as column:
        found = {row.title: await cell(column, row) for row in ROWS if row.kind}
    assert {title: result for title, result in found.items() if result not in (YES, NO)} == {}
    assert (found["Retries"], found["Configured ejection"]) == (NO, NO)
    assert found["Fault"] == YES


@pytest.mark.parametrize("protocol", PROTOCOLS)
async def test_no_probe_sees_an_effect_without_its_rule(protocol, tmp_path, autojump_clock):
    async with running(UpstreamPort, protocol, tmp_path) as column:
        for row in (row for row in ROWS if row.for_service(column)):
            await column.apply(())
            assert not await row.probe(column), row.title
