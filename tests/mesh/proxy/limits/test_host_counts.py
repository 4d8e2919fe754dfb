"""Limits that several workers of one host have in common."""

import random

from mesh.filters.rate_limit import RateLimit
from mesh.proxy.limits.breaker import Breaker
from mesh.proxy.limits.host_counts import CONNECTIONS, PART_WORDS, ROWS, WORDS, HostCounts
from mesh.proxy.limits.rate_limit import TokenBucket
from mesh.proxy.limits.request_limit import RequestLimit
from mesh.proxy.sidecar_config import LimitsConfig


class Turns:
    """Everybody gets theirs."""

    def take(self, at):
        return True

    def end(self, at):
        pass


class Host:
    def __init__(self, words=PART_WORDS):
        self.now = 50.0
        self.words = memoryview(bytearray(words * 8)).cast("q")

    def worker(self, column, *others):
        counts = HostCounts(self.words, column, Turns(), lambda: self.now)
        counts.others = others
        return counts


def test_a_request_limit_covers_a_new_worker_and_forgets_one_that_has_exited():
    host = Host()
    old_worker = host.worker(0)
    old, new = RequestLimit(old_worker.row("api")), RequestLimit(host.worker(1, 0).row("api"))
    old.requests_max = new.requests_max = 2
    assert [new.admit("a"), old.admit("b"), old.admit("c"), new.admit("d")] == [True, True, False, False]
    old_worker.release_column(1)
    assert [old.admit("e"), old.admit("f")] == [True, False]


def test_the_listeners_of_one_port_share_a_request_limit():
    worker = Host().worker(0)
    by_name, by_address = RequestLimit(worker.row("api")), RequestLimit(worker.row("api"))
    by_name.requests_max = by_address.requests_max = 1
    assert [by_name.admit("a"), by_address.admit("b"), by_address.admit("c")] == [True, False, False]
    by_name.release("a")
    assert by_address.admit("d")
    by_address.move_to(worker.row("another port"))
    assert [by_name.admit("e"), by_address.admit("f")] == [True, False]


def test_each_worker_sees_the_others_requests_in_flight():
    host = Host()
    first, second, third = (host.worker(column, *{0, 1, 2} - {column}) for column in range(3))
    rows = [worker.row("web to api") for worker in (first, second, third)]
    rows[0].tell(1, 2, 3, 4)
    rows[1].tell(10, 20, 30, 40)
    third.row("web to db").tell(100, 100, 100, 100)
    assert [rows[2].elsewhere(count) for count in range(4)] == [11, 22, 33, 44]
    assert [rows[0].elsewhere(count) for count in range(4)] == [10, 20, 30, 40]


def test_a_reused_column_starts_at_zero():
    host = Host()
    host.worker(0).row("a").tell(5, 5, 5, 5)
    host.worker(0)
    assert host.worker(1, 0).row("a").elsewhere(2) == 0


def test_a_full_table_leaves_each_worker_its_own_limits():
    host = Host()
    worker = host.worker(0)
    for number in range(ROWS):
        assert worker.row(str(number)) is not None
    assert worker.row("one more") is None
    assert host.worker(1).row("17") is not None


def test_rows_beyond_the_first_part_are_shared_too_and_a_worker_of_level_13_shares_that_part():
    host = Host(WORDS)
    first, second = host.worker(0, 1), host.worker(1, 0)
    previous = HostCounts(host.words[:PART_WORDS], 2, Turns(), lambda: host.now)
    rows = [first.row(str(number)) for number in range(ROWS + 2)]
    for number in (5, ROWS + 1):
        rows[number].tell(number, 0, 0, 0)
        assert second.row(str(number)).elsewhere(0) == number
    assert previous.row("5").total(0) == 5
    second.release_column(0)
    assert second.row(str(ROWS + 1)).elsewhere(0) == 0
    assert second.row("new").offset == rows[0].offset  # a further part would take more memory


def test_all_workers_share_one_token_bucket():
    host = Host()
    policy = RateLimit(tokens_max=10, tokens_per_fill=1, fill_interval_s=1.0)
    # Each process has a clock of its own that began elsewhere.
    buckets = [
        TokenBucket(policy, random.Random(1), now=start, row=host.worker(column).row("api"))
        for column, start in enumerate((1000.0, 77.0))
    ]
    assert (
        sum(bucket.take(start) for _ in range(20) for bucket, start in zip(buckets, (1000.0, 77.0), strict=True)) == 10
    )
    host.now += 3.0
    assert [buckets[1].take(80.0) for _ in range(4)] == [True, True, True, False]
    host.now += 0.5
    assert not buckets[0].take(1003.5)


def test_a_row_is_reused_once_no_worker_holds_it():
    host = Host()
    first, second = host.worker(0, 1), host.worker(1, 0)
    rows = [first.row(str(number)) for number in range(ROWS)]
    rows[7].tell(1, 1, 1, 1)
    rows[7].end(3.0)
    offset, cells = rows.pop(7).offset, second.row("7").cells()
    for worker in (first, second):
        worker.release_unused()
    assert first.row("new") is None

    del cells
    second.release_unused()
    new = second.row("new")
    assert (new.offset, first.row("new").offset, new.elsewhere(0), new.begin()) == (offset, offset, 0, None)
    assert first.row("7") is None

    second.release_column(0)
    assert second.row("7").offset != offset


def test_a_breaker_publishes_the_end_of_a_connection_also_far_from_its_limits():
    host = Host()
    own, other = (host.worker(column).row("target") for column in (0, 1))
    breaker = Breaker(LimitsConfig(1000, 1000, 1000), row=own)
    breaker.look_around(0.0)
    assert breaker.take_connection(0)
    breaker.tell()
    assert (breaker.tight, other.total(CONNECTIONS)) == (False, 1)
    breaker.connection_ended()
    assert other.total(CONNECTIONS) == 0
