"""The first finding of `mesh check` after a crash, a fault of the network and a deny, under steady load."""

import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from tests.acceptance.application import url
from tests.acceptance.hosts import UNIT

pytestmark = pytest.mark.drill

NORMAL_S = 100  # an agent needs a finished minute of normal traffic
PATIENCE_S = 120


@pytest.fixture(scope="module")
def load(shop):
    """Place orders and read the catalog, until the returned event is set."""
    stopping = threading.Event()

    def repeat(send):
        while not stopping.is_set():
            send("--rate", "1/s", "--max-time", "5")

    def order(*options):
        shop.order("load[1-10]", *options)

    def browse(*options):
        shop.call(*options, *(url(service) for service in ("catalog", "pricing", "reviews") * 4))

    with ThreadPoolExecutor() as pool:
        senders = [pool.submit(repeat, send) for send in (order, order, browse, browse)]
        try:
            time.sleep(NORMAL_S)
            yield stopping
        finally:
            stopping.set()
    for sender in senders:
        sender.result()


def first_finding(shop, condition):
    """Wait until the first finding meets a condition, and return it."""
    began_s = time.monotonic()
    while True:
        report = json.JSONDecoder().raw_decode(shop.mesh("check", "-format=json"))[0]
        first = min(report["Findings"], key=lambda finding: finding["Rank"])
        waited_s = time.monotonic() - began_s
        print(f"{waited_s:.0f} s: {first['Code']}: {first['Name']}: {first['Text']} -> {first['Fix']}")
        if condition(first):
            return first
        assert waited_s < PATIENCE_S, f"another finding is first:\n{shop.mesh('check')}{shop.mesh('traffic', '-edges')}"
        time.sleep(5)


def is_suspect(finding):
    return "likely root cause" in finding["Text"]


@contextmanager
def fault(shop, host, begin, end):
    """Run a command that begins a fault, and after the block one that ends it."""
    host.require(begin)
    try:
        yield
    finally:
        host.require(end)
        shop.wait_until_serving()
        first_finding(shop, lambda finding: not is_suspect(finding))


@pytest.mark.parametrize("percent", [100, 25], ids=["cut", "lossy"])
def test_a_bad_link_is_named_instead_of_the_services_behind_it(shop, load, percent):
    near, far = shop.nodes
    rule = f"type filter hook input priority -10; ip saddr {far.address} numgen random mod 100 <= {percent - 1} drop;"
    begin = f"nft add table ip drill && nft 'add chain ip drill inbound {{ {rule} }}'"
    with fault(shop, near, begin, "nft delete table ip drill"):
        first_finding(shop, lambda finding: finding["Name"] == f"link between {near.name} and {far.name}")


def test_a_crashed_cache_is_named_instead_of_its_caller(shop, load):
    with fault(shop, shop.nodes[UNIT.node], f"systemctl kill -s KILL {UNIT.name}", f"systemctl start {UNIT.name}"):
        assert first_finding(shop, is_suspect)["Name"] == UNIT.service


def test_a_deny_is_named_with_its_remedy(shop, load):
    create = "mesh intention create -replace"
    with fault(shop, shop.server, f"{create} -deny storefront payments", f"{create} storefront payments"):
        first = first_finding(shop, is_suspect)
        assert (first["Code"], first["Name"]) == ("calls-denied", "payments")
        assert "storefront" in first["Fix"]


def test_traffic_that_has_stopped_is_shown(shop, load):
    load.set()
    first_finding(shop, lambda _: "hint: services: traffic: calls stopped abruptly" in shop.mesh("check"))
