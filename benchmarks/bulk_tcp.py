"""Bulk TCP between two hosts of a `mesh init` cluster, and small calls beside it, against an earlier build.

Each is measured on the hosts' own link, and on one of 400 Mbit/s with a round trip of 200 ms. The small calls use an
open connection between the same two services. Run as root:
`make bench ARGS="bulk_tcp [--earlier PATH/bin/mesh] [--rounds 5] [--seconds 2]"`.
"""

import argparse
import socket
import statistics
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from operator import itemgetter

from benchmarks.databases.deployment import LOOPBACK, Deployment, Way
from benchmarks.load import MIB, alternate, ratio
from benchmarks.peers import EARLIER, READY_S, add_earlier_option, describe_mesh, require
from benchmarks.sidecar_pairs import verdict
from benchmarks.tcp_sink import PING, pour, relays
from tests.support.agents.processes import wait_until

PORTS = {"near": 8081, "distant": 8082}
STREAMS = {"near": 4, "distant": 1}  # the delayed link gives each connection the whole rate
LINK_PORT, DELAY_S, BYTES_PER_S = 8083, 0.1, 50_000_000
PAUSE_S = 0.01  # between small calls
LOSS_MAX = 0.05
CALL_TIME = "median microseconds of a small call"


def _deploy(stack: ExitStack, name: str, program: str = "") -> Way:
    deployment = Deployment(stack, PORTS, program)
    for port in PORTS.values():
        deployment.serve([sys.executable, "-m", "benchmarks.tcp_sink", LOOPBACK, str(port)], port)
    deployment.add_services()
    callee = deployment.callee
    sidecar_port = callee.call("GET", "/v1/agent/service/distant-sidecar-proxy")["Port"]
    link = map(str, (LINK_PORT, sidecar_port, DELAY_S, BYTES_PER_S, callee.address))
    deployment.serve([sys.executable, "-m", "benchmarks.delayed_link", *link], LINK_PORT)
    callee.require(
        "nft 'add table link; add chain link in { type nat hook prerouting priority dstnat; }; "
        f"add rule link in iifname eth0 tcp dport {sidecar_port} redirect to {LINK_PORT}'"
    )
    way = deployment.mesh(name, deployment.caller)
    with way.machine.host.entered():
        for port in PORTS.values():
            wait_until(partial(relays, way.address, port + way.port_offset), timeout_s=READY_S, why=partial(str, way))
    return way


def _call_us(connection: socket.socket) -> float:
    began = time.perf_counter()
    connection.sendall(PING)
    assert connection.recv(len(PING)) == PING, "the connection of the small calls was closed"
    return (time.perf_counter() - began) * 1e6


def _turn(service: str, seconds: float, way: Way) -> dict[str, float]:
    address = (way.address, PORTS[service] + way.port_offset)

    def transfer() -> tuple[float, float]:
        began = time.monotonic()
        arrived, failed = pour(*address, seconds, STREAMS[service])
        assert not failed, f"{failed} transfers through {way.name} failed"
        return arrived / MIB, time.monotonic() - began

    with way.machine.host.entered(), socket.create_connection(address, READY_S) as small, ThreadPoolExecutor(1) as pool:
        _call_us(small)
        before_s, calls_us = way.processor_s(), []
        bulk = pool.submit(transfer)
        while not bulk.done():
            time.sleep(PAUSE_S)
            calls_us.append(_call_us(small))
        (mib, took_s), spent_s = bulk.result(), way.processor_s() - before_s
    return {"MiB a second": mib / took_s, "MiB per CPU second": mib / spent_s, CALL_TIME: statistics.median(calls_us)}


def main(arguments=()) -> int:
    """Print the figures, and return 0 unless one is more than 5 % worse than the earlier build's."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=2, help="the duration of one transfer")
    add_earlier_option(parser)
    options = parser.parse_args(list(arguments))
    require("nft")
    print(describe_mesh())
    status = 0
    with ExitStack() as stack:
        ways = [_deploy(stack, "Mesh")]
        if options.earlier:
            ways.append(_deploy(stack, EARLIER, options.earlier))
        for service in PORTS:
            rounds = alternate(ways, partial(_turn, service, options.seconds), options.rounds)
            for figure in rounds[0][0]:
                share, ours, theirs = ratio([(one[0], one[-1]) for one in rounds], itemgetter(figure))
                text = f"{service} host, {figure}: {ours:,.1f}"
                if options.earlier:
                    loss = share - 1 if figure == CALL_TIME else 1 - share
                    status |= verdict(f"{text}, earlier {theirs:,.1f}, ratio {share:.2f}", met=loss <= LOSS_MAX)
                else:
                    print(text)
    return status
