"""An installation turns on `preserveSourceIP` for its running pods."""

import json
from contextlib import ExitStack

import pytest

from tests.k8s.pods.shop import Shop
from tests.k8s.pods.traffic import is_served
from tests.k8s.support import eventually, install_chart

pytestmark = pytest.mark.turn(0, of=3)


def sees_caller(shop):
    response = json.loads(eventually(shop.call, is_served))
    return response["source"] == shop.pods("app=web")[0]["status"]["podIP"]


@pytest.fixture
def shops():
    install_chart("preserveSourceIP=false")
    shops = [Shop(f"opt-in-{mode}", mode) for mode in ("node", "sidecar")]
    for shop in shops:
        shop.deploy()
    yield shops
    for shop in shops:
        shop.remove()


def test_no_request_fails_while_it_is_turned_on(shops):
    with ExitStack() as stack:
        for shop in shops:
            assert not sees_caller(shop)
            stack.enter_context(shop.no_request_fails(per_second=10))
        install_chart("preserveSourceIP=true")
        eventually(lambda: all(sees_caller(shop) for shop in shops for _ in range(4)))
