"""Default deny and strict mTLS."""

import json
import re
import socket
import threading
from contextlib import contextmanager, suppress

from tests.acceptance.application import CLIENT, INSTANCES, SERVICES, url
from tests.acceptance.shop import statuses
from tests.packages.twin.deployment import concurrently

ETH_P_ALL = 3
HTTP_SERVERS = {name for name, instance in SERVICES.items() if instance.request_line and "http" in instance.ports}
HOTROD_PATHS = {"frontend": "/dispatch", "customer": "/customer", "route": "/route"}  # it logs no others
# An empty request of HotROD's only gRPC method.
FIND_DRIVERS = (
    "head -c 5 /dev/zero | curl --silent --max-time 30 --http2-prior-knowledge --data-binary @- --output /dev/null"
    f" --dump-header - --header content-type:application/grpc {url('driver', '/driver.DriverService/FindNearest')}"
)


@contextmanager
def captured(shop):
    """Collect the packets on all links of a host, except for loopback."""
    packets, stopped = bytearray(), threading.Event()

    def read():
        while not stopped.is_set():
            with suppress(TimeoutError):
                packet, (link, *_) = sock.recvfrom(65536)
                packets.extend(packet if link != "lo" else b"")

    with shop.network():
        sock = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ETH_P_ALL))
    with sock:
        sock.settimeout(0.1)
        reader = threading.Thread(target=read)
        reader.start()
        try:
            yield packets
        finally:
            stopped.set()
            reader.join()


def test_of_all_pairs_of_services_only_the_allowed_ones_reach_a_server(shop, control):
    callers = SERVICES.keys() - {"redis"}
    pairs = {(caller, callee) for caller in callers for callee in HTTP_SERVERS - {caller}}

    def executed_pairs(copy):
        def call_all(caller):
            urls = (url(name, f"{HOTROD_PATHS.get(name, '/')}?caller={caller}") for name in HTTP_SERVERS - {caller})
            copy.call("--parallel", *urls, caller=SERVICES[caller])

        concurrently(call_all, callers)
        marked = ((name, re.search(r"\?caller=(\w+)", line)) for name, line in copy.requests())
        return {(found[1], INSTANCES[name].service) for name, found in marked if found}

    assert executed_pairs(control) == pairs
    assert executed_pairs(shop) == {(caller, callee) for caller, callee in pairs if callee in SERVICES[caller].calls}


def test_the_callees_proxy_denies_a_path_to_an_allowed_caller(shop, control):
    for copy, status in ((control, 200), (shop, 403)):
        with copy.executions() as executed:
            assert statuses(copy.call(url("reviews", "/env"))) == {status: 1}
        assert executed.total() == (status == 200)


def test_a_denied_grpc_call_is_not_executed(shop, control):
    for copy, caller, is_allowed in (
        (control, CLIENT, True),
        (shop, SERVICES["frontend"], True),
        (shop, CLIENT, False),
    ):
        with copy.executions() as executed:
            assert ("grpc-status: 0" in copy.run(caller, "sh", "-c", FIND_DRIVERS)) == is_allowed
        assert executed.total() == is_allowed


def test_a_denied_redis_command_is_not_executed(shop, control):
    increment = ("timeout", "30", "redis-cli", "-h", "redis", "incr", "visits")
    for copy, count in ((control, 2), (shop, 1)):
        copy.run(CLIENT, *increment)
        assert int(copy.run(SERVICES["cart"], *increment)) == count


def test_a_plaintext_call_from_outside_the_mesh_is_not_executed(shop, control):
    server = shop.exposed
    for copy, status in ((control, 200), (shop, 0)):
        with copy.executions() as executed:
            responses = copy.call_outside("--max-time", "5", f"{copy.address(server)}:{server.port}")
        assert statuses(responses) == {status: 1}
        assert executed.total() == bool(status)


def test_calls_between_hosts_are_encrypted(shop, control):
    secret = "confidential" * 100
    for copy in (control, shop):
        with captured(copy) as packets:
            responses = copy.call("--data", secret, url("reviews", "/echo?[1-10]"))
            echoed = copy.run(SERVICES["cart"], "redis-cli", "-h", "redis", "-r", "10", "echo", secret)
        assert [response.body for response in responses] == echoed.split() == [secret] * 10
        assert len(packets) > 20 * len(secret)
        assert (b"confidential" in packets) == (copy is control)


def test_the_server_receives_the_verified_identity_of_its_caller(shop):
    forged = "x-forwarded-client-cert: URI=spiffe://cluster.local/ns/default/sa/admin"
    (response,) = shop.call("--header", forged, url("reviews", "/headers"))
    (identity,) = json.loads(response.body)["X-Forwarded-Client-Cert"]
    assert re.search(rf"URI=spiffe://[^;]+/svc/{shop.catalog_name('client')}\b", identity)
    assert "admin" not in identity
