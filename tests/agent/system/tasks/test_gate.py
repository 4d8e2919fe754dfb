"""Gates spread client work over rounds of the event loop. Work is measured with a simulated CPU clock."""

from collections.abc import Awaitable, Callable

import pytest
import trio
import trio.testing

from agent.system.tasks.gate import BATCH_MAX, OPEN_S, Gate, GatedEvent


class Rounds(trio.abc.Instrument):
    """A simulated CPU clock that records how much work each round of the event loop does."""

    def __init__(self) -> None:
        self.now = 0.0
        self.work: list[list[int]] = [[]]
        trio.lowlevel.add_instrument(self)

    def after_io_wait(self, timeout: float) -> None:
        self.work.append([])

    def spend(self, number: int, cost_s: float) -> None:
        self.now += cost_s
        self.work[-1].append(number)

    async def job(self, wait: Callable[[], Awaitable[None]], number: int, cost_s: float) -> None:
        await wait()
        self.spend(number, cost_s)

    def done(self) -> list[int]:
        return [number for work in self.work for number in work]


@pytest.mark.parametrize(("cost_s", "most"), [(OPEN_S / 2.5, 3), (OPEN_S * 10, 1), (0.0, BATCH_MAX)])
async def test_a_round_admits_only_the_work_that_fits_its_budget(cost_s: float, most: int) -> None:
    rounds = Rounds()
    gate = Gate(lambda: rounds.now)
    async with trio.open_nursery() as nursery:
        for number in range(500):
            nursery.start_soon(rounds.job, gate.enter, number, cost_s)
    assert sorted(rounds.done()) == list(range(500))
    assert max(map(len, rounds.work)) == most


async def test_an_open_gate_does_not_yield() -> None:
    with trio.testing.assert_no_checkpoints():
        await Gate().enter()


async def test_an_event_wakes_its_waiters_in_batches_and_skips_cancelled_ones() -> None:
    rounds = Rounds()
    event = GatedEvent(Gate(lambda: rounds.now))
    async with trio.open_nursery() as nursery:
        for number in range(300):
            nursery.start_soon(rounds.job, event.wait, number, OPEN_S / 9.5)
        async with trio.open_nursery() as cancelled:
            cancelled.start_soon(rounds.job, event.wait, -1, 0.0)
            await trio.testing.wait_all_tasks_blocked()
            assert not event.is_set()
            event.set()
            cancelled.cancel_scope.cancel()
        nursery.start_soon(rounds.job, event.wait, 300, OPEN_S / 9.5)
    assert sorted(rounds.done()) == list(range(301))
    assert max(map(len, rounds.work)) == 10


async def test_deferred_callbacks_run_in_order_within_the_budget() -> None:
    rounds = Rounds()
    gate = Gate(lambda: rounds.now)
    for number in range(100):
        gate.defer(lambda number=number: rounds.spend(number, OPEN_S / 3.5))
    await trio.testing.wait_all_tasks_blocked()
    assert rounds.done() == list(range(100))
    assert max(map(len, rounds.work)) == 4


async def test_a_long_queue_at_one_gate_does_not_delay_another() -> None:
    rounds = Rounds()
    busy, other = Gate(lambda: rounds.now), Gate(lambda: rounds.now)
    async with trio.open_nursery() as nursery:
        for number in range(200):
            nursery.start_soon(rounds.job, busy.enter, number, OPEN_S)
        await trio.lowlevel.checkpoint()
        await rounds.job(other.enter, -1, 0.0)
    assert rounds.done().index(-1) <= 1
