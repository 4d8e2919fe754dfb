"""Retries, outlier detection and the circuit breaker."""

from collections import Counter
from contextlib import contextmanager

from tests.acceptance.application import INSTANCES, url
from tests.acceptance.shop import statuses


@contextmanager
def failing(shop, instance):
    """Make one podinfo respond to /readyz with 503. No health check reads that path."""

    def switch(action):
        (response,) = shop.call("--data", "", f"127.0.0.1:{instance.port}/readyz/{action}", caller=instance)
        assert response.status == 202

    switch("disable")
    try:
        yield
    finally:
        switch("enable")
        shop.wait_until_serving()


def test_retries_hide_a_failing_instance_until_it_is_ejected(shop, control):
    bad = INSTANCES["pricing-v2"]
    with failing(control, bad):  # by its address, because a caller may keep using one of a name's addresses
        assert statuses(control.call(f"{control.address(bad)}:{bad.port}/readyz?[1-10]")) == {503: 10}
    with failing(shop, bad), shop.executions() as executed:
        assert statuses(shop.call(url("pricing", "/readyz?[1-60]"))) == {200: 60}
    assert executed["pricing-v1"] == 60
    assert 5 <= executed["pricing-v2"] <= 10  # each worker counts to five


def test_a_failing_request_is_repeated_only_as_often_as_its_route_allows(shop, control):
    cases = (control, "pricing", 500, 1), (shop, "pricing", 500, 4), (shop, "reviews", 503, 1)
    for copy, service, status, attempts in cases:
        with copy.executions() as executed:
            assert statuses(copy.call("--data", "", url(service, f"/status/{status}"))) == {status: 1}
        assert executed.total() == attempts
    shop.wait_until_serving()  # successes reset the count of consecutive errors


def test_the_circuit_breaker_rejects_excess_requests_before_the_server_sees_them(shop, control):
    burst = ("--parallel", "--parallel-immediate", url("reviews", "/delay/5?[1-10]"))
    assert statuses(control.call(*burst)) == {200: 10}
    with shop.executions() as executed:
        assert statuses(shop.call(*burst)) == {200: 2, 503: 8}
    assert executed == Counter({"reviews-v1": 2})
    assert statuses(shop.call(url("reviews"))) == {200: 1}
