"""Calls between gRPC's own client and server (its C core) through two sidecars."""

import queue
import threading
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest

from mesh.proxy.sidecar_config import EndpointConfig
from tests.support.peers.socket_peers import TIMEOUT_S
from tests.support.sidecars.mesh_pair import Pair

ODD = "\t\ntest with whitespace\r\nand Unicode BMP ☺ and non-BMP 😈\t\n"


class Service(grpc.GenericRpcHandler):
    """What each method does is its name."""

    def __init__(self):
        self.began = threading.Event()  # a call of `echo`
        self.ended = threading.Event()  # a cancelled call, here

    def service(self, details):
        name = details.method.rpartition("/")[2]
        if name == "unary":
            return grpc.unary_unary_rpc_method_handler(self.unary)
        if name == "fail":
            return grpc.unary_unary_rpc_method_handler(self.fail)
        if name == "collect":
            return grpc.stream_unary_rpc_method_handler(lambda messages, _: b"%d" % sum(map(len, messages)))
        if name == "count":
            return grpc.unary_stream_rpc_method_handler(lambda body, _: (b"x" * size for size in range(int(body))))
        if name == "echo":
            return grpc.stream_stream_rpc_method_handler(self.echo)
        return None

    @staticmethod
    def unary(body, context):
        told = dict(context.invocation_metadata())
        context.send_initial_metadata((("x-first", told.get("x-first", "")),))
        context.set_trailing_metadata((("x-last-bin", told.get("x-last-bin", b"")),))
        return body

    @staticmethod
    def fail(body, context):
        context.abort(grpc.StatusCode.UNKNOWN, body.decode())

    def echo(self, messages, context):
        self.began.set()
        context.add_callback(self.ended.set)
        yield from messages


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    """(channel, service)."""
    pair = Pair(tmp_path_factory.mktemp("worker"))
    service = Service()
    with ThreadPoolExecutor(8) as threads:
        server = grpc.server(threads, (service,))
        hops = pair.hops(target={"http2": "always"}, local_http2=True)
        hops.listener.close()
        server.add_insecure_port(f"{hops.address}:{hops.app_port}")
        server.start()
        with grpc.insecure_channel(f"{hops.address}:{hops.outbound_port}") as channel:
            yield channel, service
        server.stop(None).wait()
        pair.end_test()
        pair.close()


def test_messages_and_metadata_go_both_ways(world):
    method = world[0].unary_unary("/test.Service/unary")
    for size in (0, 1, 271_828, 3_000_000):
        given = (("x-first", "a, b"), ("x-last-bin", b"\0\xff\n"))
        body, call = method.with_call(b"m" * size, metadata=given, timeout=TIMEOUT_S)
        assert len(body) == size
        assert ("x-first", "a, b") in call.initial_metadata()
        assert ("x-last-bin", b"\0\xff\n") in call.trailing_metadata()


def test_client_and_server_streams_work(world):
    channel = world[0]
    sizes = (27_182, 8, 1_828, 45_904)
    collected = channel.stream_unary("/test.Service/collect")((b"m" * size for size in sizes), timeout=TIMEOUT_S)
    assert collected == b"%d" % sum(sizes)
    counted = channel.unary_stream("/test.Service/count")(b"300", timeout=TIMEOUT_S)
    assert [len(message) for message in counted] == list(range(300))
    echoed = channel.stream_stream("/test.Service/echo")(iter(()), timeout=TIMEOUT_S)
    assert list(echoed) == []


def ping_pong(channel, asked):
    """A call that sends what is put into the list, then its answers, one by one."""
    more = threading.Semaphore(0)

    def messages():
        while more.acquire(timeout=TIMEOUT_S) and asked:
            yield asked.pop(0)

    return channel.stream_stream("/test.Service/echo")(messages(), timeout=TIMEOUT_S), more


def test_each_message_of_a_stream_is_forwarded_immediately(world):
    asked = []
    call, more = ping_pong(world[0], asked)
    for number in range(20):
        asked.append(b"%d" % number)
        more.release()
        assert next(call) == b"%d" % number
    more.release()
    assert list(call) == []


def test_a_cancelled_call_ends_at_the_server_as_well(world):
    channel, service = world
    service.ended.clear()
    asked = [b"one"]
    call, more = ping_pong(channel, asked)
    more.release()
    assert next(call) == b"one"
    call.cancel()
    assert call.code() is grpc.StatusCode.CANCELLED
    assert service.ended.wait(TIMEOUT_S)
    more.release()


def test_a_deadline_ends_a_call_that_gets_no_response(world):
    call, more = None, threading.Event()

    def never():
        more.wait(TIMEOUT_S)
        yield from ()

    call = world[0].stream_stream("/test.Service/echo")(never(), timeout=0.1)
    assert call.code() is grpc.StatusCode.DEADLINE_EXCEEDED
    more.set()


def test_statuses_and_their_texts_arrive_as_they_are(world):
    with pytest.raises(grpc.RpcError) as failed:
        world[0].unary_unary("/test.Service/fail")(ODD.encode(), timeout=TIMEOUT_S)
    assert (failed.value.code(), failed.value.details()) == (grpc.StatusCode.UNKNOWN, ODD)
    with pytest.raises(grpc.RpcError) as failed:
        world[0].unary_unary("/test.Service/missing")(b"", timeout=TIMEOUT_S)
    assert failed.value.code() is grpc.StatusCode.UNIMPLEMENTED


def open_echo(channel, service):
    """Open streams until one reaches this instance. Return the queue of its messages, and its responses."""
    service.began.clear()
    for _ in range(200):
        messages = queue.SimpleQueue()
        responses = channel.stream_stream("/test.Service/echo")(iter(messages.get, None), timeout=6 * TIMEOUT_S)
        messages.put(b"first")
        assert next(responses) == b"first"
        if service.began.is_set():
            return messages, responses
        messages.put(None)
        assert list(responses) == []
    raise AssertionError("no stream has reached the instance")


def test_instances_are_replaced_one_by_one_and_no_call_fails(tmp_path):
    pair = Pair(tmp_path)
    hops = pair.hops()
    servers, calls, replaced = [], [0] * 4, threading.Event()

    def begin(threads):
        service = Service()
        server = grpc.server(threads, (service,))
        servers.append((server, service, server.add_insecure_port(f"{hops.address}:0")))
        server.start()

    def tell():
        endpoints = tuple(EndpointConfig(str(port), hops.address, port) for *_, port in servers)
        hops.apply(target={"http2": "always", "plain": True, "endpoints": endpoints})

    def call(caller, method):
        while not replaced.is_set():
            method(b"m", timeout=TIMEOUT_S)
            calls[caller] += 1

    def wait_for_calls():
        """Wait until each caller has finished its current call, and a few more."""
        for caller, former in enumerate(calls.copy()):
            while calls[caller] < former + 7 and not calling[caller].done():
                replaced.wait(0.001)

    with ThreadPoolExecutor(32) as threads, ThreadPoolExecutor(len(calls)) as callers:
        for _ in range(3):
            begin(threads)
        tell()
        with grpc.insecure_channel(f"{hops.address}:{hops.outbound_port}") as channel:
            method = channel.unary_unary("/test.Service/unary")
            calling = [callers.submit(call, caller, method) for caller in range(len(calls))]
            try:
                for _ in range(6):
                    begin(threads)
                    server, service, _port = servers.pop(0)
                    messages, responses = open_echo(channel, service)
                    tell()
                    wait_for_calls()  # gRPC's `stop` cancels a call that has arrived but has no handler yet
                    stopped = server.stop(TIMEOUT_S)
                    wait_for_calls()
                    messages.put(b"last")
                    messages.put(None)
                    assert list(responses) == [b"last"]
                    assert stopped.wait(TIMEOUT_S)
            finally:
                replaced.set()
            for one in calling:
                one.result()
        for server, *_ in servers:
            server.stop(None).wait()
    assert sum(calls) >= 300
    pair.end_test()
    pair.close()
