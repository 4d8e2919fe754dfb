"""A caller's sidecar follows a tag that moves from one instance to another."""

import select
import socket

import pytest
from msgspec.structs import replace

from agent.dataplane.control import Ack
from mesh.proxy.sidecar_config import RoleConfig, WorkerConfig
from tests.agent.dataplane.held_calls import KINDS, OK, POST
from tests.support.agents.processes import wait_until

pytestmark = pytest.mark.slow


class Moving:
    """The sidecars web and api. The instances `a` and `b` are both served by the second."""

    def __init__(self, pair, protocol, detects, *, is_known=False, limit_s=30.0):
        self.pair, self.hops = pair, pair.hops()
        self.web, self.api = self.hops.apply(protocol=protocol, detects=detects).sidecars
        self.listener = replace(self.web.outbound[0], detects=detects)
        self.message = POST if protocol == "http" else b"\0order"
        self.role = RoleConfig(holders=(), others=(), is_known=is_known, requests_s=limit_s, connections_s=limit_s)
        self.give("a")

    def give(self, holders, rank="healthy", failover=""):
        target = self.listener.target
        endpoints = [replace(target.endpoints[0], id=holder, rank=rank) for holder in holders]
        endpoints += (replace(target.endpoints[0], id=other, priority=1) for other in failover)
        role = replace(self.role, holders=tuple(holders), others=tuple(sorted({"a", "b"} - {*holders})))
        listener = replace(self.listener, target=replace(target, endpoints=tuple(endpoints), role=role))
        config = WorkerConfig(self.pair.next_version(), (replace(self.web, outbound=(listener,)), self.api))
        assert self.pair.worker.configure(config) == Ack(config.version)

    def call(self):
        client = self.hops.client()
        client.send(self.message)
        return client

    def receive(self):
        app = self.hops.app()
        assert app.read_until(b"order").count(b"order") == 1
        return app

    def wait_for_held(self):
        wait_until(lambda: self.pair.worker.counter("mesh_held_calls_active") == 1)


def respond(app, client):
    app.send(OK)
    assert client.read_message()[1] == b"ok"


def is_reset(peer):
    try:
        return peer.sock.recv(1) == b""
    except ConnectionResetError:
        return True


@pytest.mark.parametrize("kind", KINDS)
def test_a_call_waits_until_a_healthy_instance_has_the_role(pair, kind):
    moving = Moving(pair, *KINDS[kind])
    moving.give("")
    client = moving.call()
    moving.wait_for_held()
    moving.give("b", "failing")
    moving.wait_for_held()
    assert not select.select([moving.hops.listener], [], [], 0)[0]
    moving.give("b")
    respond(moving.receive(), client)


@pytest.mark.parametrize("kind", KINDS)
def test_a_failover_target_takes_the_calls_of_a_vacant_role(pair, kind):
    moving = Moving(pair, *KINDS[kind])
    moving.give("", failover="c")
    client = moving.call()
    respond(moving.receive(), client)


@pytest.mark.parametrize("kind", ["tcp", "auto-tcp"])
@pytest.mark.parametrize("has_gap", [False, True])
def test_a_connection_closes_once_another_instance_has_the_role(pair, kind, has_gap):
    moving = Moving(pair, *KINDS[kind])
    client = moving.call()
    app = moving.receive()
    if has_gap:
        moving.give("")
    respond(app, client)
    moving.give("b")
    assert is_reset(client)
    assert is_reset(app)


@pytest.mark.parametrize("kind", KINDS)
def test_a_request_to_the_former_holder_finishes(pair, kind):
    moving = Moving(pair, *KINDS[kind])
    moving.message = POST
    client = moving.call()
    app = moving.receive()
    moving.give("b")
    respond(app, client)


@pytest.mark.parametrize("kind", ["tcp", "auto-tcp"])
@pytest.mark.parametrize("moves", [False, True])
def test_a_connection_waits_if_the_holders_port_closes_before_its_check_fails(pair, kind, moves):
    moving = Moving(pair, *KINDS[kind], is_known=True)
    address = moving.hops.listener.getsockname()
    moving.hops.listener.close()
    held, client = pair.worker.counter("mesh_held_calls_total"), moving.call()
    wait_until(lambda: pair.worker.counter("mesh_held_calls_total") >= held + 2)
    if moves:
        moving.give("a", "failing")
    with socket.create_server(address) as moving.hops.listener:
        moving.hops.listener.settimeout(10)
        if moves:
            moving.give("b")
        respond(moving.receive(), client)


@pytest.mark.parametrize("is_vacant", [False, True])
def test_a_connection_fails_at_the_limit(pair, is_vacant):
    moving = Moving(pair, "tcp", detects=False, is_known=True, limit_s=0.3)
    moving.hops.listener.close()
    if is_vacant:
        moving.give("")
    assert is_reset(moving.call())
