"""Calls reach the instances that the resources select, and each is executed once."""

import json
from collections import Counter

import pytest

from tests.acceptance.application import SERVICES, url
from tests.acceptance.shop import responders, statuses

CANARY = ("--header", "x-canary: true")
FROM_BOTH_SIDES = pytest.mark.parametrize(
    "call_catalog",
    [
        pytest.param(lambda shop, path, *options: shop.call(*options, url("catalog", path)), id="service"),
        pytest.param(lambda shop, path, *options: shop.visit("catalog", path, *options), id="gateway"),
    ],
)


def test_orders_give_the_same_responses_and_executions_as_without_mesh(shop, control):
    with control.executions() as expected, shop.executions() as executed:
        responses = shop.order("plain[1-20]")
        assert responses == control.order("plain[1-20]")
    assert statuses(responses) == {200: 20}
    assert executed == expected
    assert executed["warehouse-v1"] == 20
    assert shop.run(SERVICES["cart"], "redis-cli", "-h", "redis", "get", "plain20") == "plain20\n"


def test_rides_over_http_and_grpc_give_the_same_executions_as_without_mesh(shop, control):
    for copy in (control, shop):
        with copy.executions() as executed:
            responses = copy.ride("[1-5]")
        assert statuses(responses) == {200: 5}, responses
        assert all(json.loads(response.body)["Driver"] for response in responses)
        assert executed == Counter({"frontend-v1": 5, "customer-v1": 5, "driver-v1": 5, "route-v1": 50})


@FROM_BOTH_SIDES
def test_a_header_selects_the_canary(shop, call_catalog):
    with shop.executions() as executed:
        responded = responders(call_catalog(shop, "/?[1-30]", *CANARY))
    assert responded == executed == Counter({"catalog-v2": 30})


@FROM_BOTH_SIDES
def test_the_canary_gets_a_tenth_of_the_other_calls(shop, call_catalog):
    with shop.executions() as executed:
        responded = responders(call_catalog(shop, "/?[1-600]"))
    assert responded == executed
    assert responded["catalog-v1"] + responded["catalog-v2"] == 600
    assert 27 <= responded["catalog-v2"] <= 98  # a random choice leaves this range about once in a million runs
