"""A host is upgraded from the previous release while its services are called, and other workers take over."""

import socket

from msgspec.structs import replace

from agent.dataplane.control import Ack
from agent.system.worker_code import worker_code
from tests.e2e.releases import each_upgrade
from tests.support.agents.meshed_cluster import TO_API, TO_ECHO, meshed
from tests.support.agents.processes import wait_until
from tests.support.host.needs import needs_history
from tests.support.peers.socket_peers import TIMEOUT_S, Load, Peer
from tests.support.sidecars.mesh_pair import Pair
from tests.tools.record_release import ROOT, checkout, run_in_release

pytestmark = needs_history

LARGE = 100 * 1024  # a head that only a setting lets through


def echoes(stream):
    stream.send(b"ping")
    return stream.read(4) == b"ping"


def has_other_workers(release):
    """Right after a release, the workers' code is still the same, and the agent keeps them."""
    script = "from agent.system.worker_code import worker_code; print(worker_code(), end='')"
    return run_in_release(release, script).decode() != worker_code()


def ask_at_length(address, port):
    """The status of a request with a large head."""
    peer = Peer(socket.create_connection((address, port), TIMEOUT_S))
    try:
        peer.send(b"GET / HTTP/1.1\r\nHost: api\r\nx-large: %b\r\n\r\n" % (b"x" * LARGE))
        return int(peer.read_head()[9:12])
    finally:
        peer.close()


@each_upgrade
def test_workers_of_the_previous_release_are_replaced_and_no_connection_is_lost(release, tmp_path):
    settings, new_count = {"leave_on_terminate": False}, 2 if has_other_workers(release) else 0
    with meshed(tmp_path, servers=1, settings=settings, checkout=checkout(release)) as world:
        allowed = {"max_request_headers_kb": 2 * LARGE // 1024}
        world.web.put("/v1/config", {"Kind": "proxy-defaults", "Name": "global", "Config": allowed})
        world.web.wait_for_proxies()
        stream = Peer(socket.create_connection((world.web.address, TO_ECHO), TIMEOUT_S))
        with Load(world.web.address, TO_API, backs_off=True) as load:
            load.wait(50)
            for agent in world.cluster.clients:
                assert echoes(stream)
                before = set(agent.worker_pids())
                agent.stop()
                agent.run_from(ROOT)
                agent.start()
                agent.wait_ready()
                wait_until(
                    lambda one=agent, old=before: len(set(one.worker_pids()) - old) == new_count,
                    why=agent.log.read_text,
                )
                load.wait(200)
                assert load.failures == []
                assert echoes(stream)
            wait_until(lambda: ask_at_length(world.web.address, TO_API) == 200)
        stream.close()


@each_upgrade
def test_a_worker_of_the_previous_release_serves_what_it_knows_of_a_configuration(release, tmp_path):
    pair = Pair(tmp_path, checkout=checkout(release))
    try:
        hops = pair.hops(target={"http2": "upgrade"})
        hops.serve()
        config = hops.apply()
        sidecars = tuple(replace(one, head_bytes_max=2 * LARGE) for one in config.sidecars)
        config = replace(config, version=pair.next_version(), sidecars=sidecars)
        assert pair.worker.configure(config) == Ack(config.version)
        client = hops.client()
        client.send(b"GET / HTTP/1.1\r\nHost: api\r\n\r\n")
        assert client.read_message()[1] == b"ok"
        pair.end_test()
    finally:
        pair.close()
