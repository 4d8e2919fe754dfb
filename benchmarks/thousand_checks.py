"""One agent with a thousand services, each with a check every ten seconds: what it costs, and what it writes.

Processor time as a share of one core, which a busy machine distorts less than wall time. The agent is the cluster's
only server too, so the figures hold Raft's and gossip's work as well. With `changing` the target says something else
each time, as many health pages do: such news may wait (`check_update_interval`), so nothing is written then either.
Run: `python -m benchmarks.thousand_checks [--seconds 20]`.
"""

import argparse
import itertools
import json
import multiprocessing
import socket
import tempfile
import time
from pathlib import Path

from benchmarks.consul import single_servers
from tests.support.agents.processes import AgentProcess, cpu_seconds, wait_until

SERVICES = 1000
BAR_PERCENT = 10.0
SETTLE_S = 12.0  # a full sync and one round of the checks


def _serve(listener: socket.socket, *, changing: bool) -> None:
    for number in itertools.count():
        connection, _ = listener.accept()
        with connection:
            connection.recv(4096)
            body = b"request %09d" % (number if changing else 0)
            connection.sendall(
                b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\nConnection: close\r\n\r\n%b" % (len(body), body)
            )


def _services(kind: str, address: str) -> list[dict[str, object]]:
    check = {"tcp": address} if kind == "tcp" else {"http": f"http://{address}/health"}
    return [
        {"name": f"service-{number}", "port": 9000, "check": {**check, "interval": "10s"}} for number in range(SERVICES)
    ]


def _log_index(agent: AgentProcess) -> int:
    return int(json.loads(agent.get("/v1/agent/self"))["Stats"]["raft"]["last_log_index"])


def measure(agent: AgentProcess, seconds: float) -> tuple[float, int]:
    """The share of a core in percent, and how many entries were written meanwhile."""
    try:
        agent.start()
        agent.wait_ready()
        wait_until(lambda: agent.get("/v1/health/state/passing").count(b'"CheckID"') > SERVICES, timeout_s=120.0)
        time.sleep(SETTLE_S)
        index, cpu_s, began = _log_index(agent), cpu_seconds(agent.running.pid), time.monotonic()
        time.sleep(seconds)
        share = (cpu_seconds(agent.running.pid) - cpu_s) / (time.monotonic() - began)
        return share * 100, _log_index(agent) - index
    finally:
        agent.kill()


def main() -> None:
    """Prints a row per type of check and agent."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=20.0)
    seconds = parser.parse_known_args()[0].seconds
    print(f"{SERVICES} services with a check every 10 s, on one agent (bar: {BAR_PERCENT:g} % of a core, no entries)")
    for kind in ("tcp", "http", "changing"):
        with socket.create_server(("127.0.0.1", 0), backlog=1024) as listener, tempfile.TemporaryDirectory() as name:
            target = multiprocessing.Process(target=_serve, args=(listener,), kwargs={"changing": kind == "changing"})
            target.start()
            try:
                address = "{}:{}".format(*listener.getsockname())
                for peer, agent in single_servers(Path(name), settings={"services": _services(kind, address)}).items():
                    percent, entries = measure(agent, seconds)
                    print(f"  {kind:10} {peer:8} {percent:5.1f} % of a core, {entries} log entries written")
            finally:
                target.kill()
                target.join()


if __name__ == "__main__":
    main()
