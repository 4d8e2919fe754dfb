"""Gossip with 5,000 and 10,000 members: a simulated pool, and what a member list of that size costs real agents.

The simulation is `large_pool` of tests/sim/scenarios.py, and tests/sim/large_pool.py lists what it simplifies.

A real server joins a crowd of simulated members and registers them as the leader. A client agent then joins through the
server, and a Serf agent through the crowd. Gossip is not encrypted. CPU time at rest includes two full push-pulls per
interval. Memory is the growth of resident memory since before the join.
"""

import argparse
import gc
import json
import math
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from benchmarks.gossip_crowd import Crowd
from benchmarks.peers import InstalledAgent, require
from benchmarks.sidecar_pairs import verdict
from mesh.gossip.config import LAN
from tests.sim.scenarios import Measures, large_pool
from tests.support.agents.processes import SERF_PORT, AgentProcess, rss_mib, wait_until
from tests.support.agents.workers import cpu_seconds
from tests.support.host.loopback import loopback_address

KNOWN_S_MAX = 30.0
RESTARTS = 25  # each costs the simulation about 16 messages for every member
SETTLE_S = 20.0  # a new member repeats its push-pull a few times
REST_S = 60.0  # includes one of the leader's comparisons of the catalog with all members
RESTART_S = 20.0
REPEATS = 3
WAIT_S_MAX = 600.0


class _Client(InstalledAgent):
    role = ()


def _run(**scenario) -> Measures:
    gc.disable()  # millions of objects live until the end
    result = large_pool(0, **scenario)
    gc.enable()
    gc.collect()
    return result


def simulate(members: int) -> tuple[dict[str, str], bool]:
    """Return the simulation's rows, and whether it meets the bar."""
    started = time.process_time()
    churn, restart = _run(nodes=members, seconds=600, churn=1), _run(nodes=members, seconds=50, restarts=RESTARTS)
    print(f"simulated {members} members in {time.process_time() - started:.0f} s of CPU time", file=sys.stderr)
    rows = {}
    for title, run in (("with churn", churn), (f"with {RESTARTS} restarts", restart)):
        rows[f"Simulated {title}: healthy members declared failed"] = str(run["false_failures"])
        rows[f"Simulated {title}: time until 99 % know of a crash"] = f"{run['crash_known']:.1f} s"
    return rows, all(not run["false_failures"] and run["crash_known"] <= KNOWN_S_MAX for run in (churn, restart))


def _cost(pids: list[int], action: Callable[[], object]) -> tuple[list[float], float]:
    """Return the CPU seconds of each process during the action, and its duration."""
    before, started = [cpu_seconds(pid) for pid in pids], time.monotonic()
    action()
    return [cpu_seconds(pid) - earlier for pid, earlier in zip(pids, before, strict=True)], time.monotonic() - started


def _join(agent: AgentProcess, address: str) -> None:
    status, body = agent.request("PUT", f"/v1/agent/join/{address}", timeout_s=WAIT_S_MAX)
    assert status == 200, body


def _register_all(server: AgentProcess, crowd: Crowd, members: int) -> None:
    _join(server, crowd.address)
    wait_until(lambda: server.get(f"/v1/catalog/node/member-{members - 1}").startswith(b"{"), timeout_s=WAIT_S_MAX)


def measure_agents(members: int) -> dict[str, str]:
    """Return the rows of the real agents."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        crowd = stack.enter_context(Crowd(members).running())
        client, server = _Client("client", folder), InstalledAgent("server", folder, "-hcl=open_admission = true")
        for agent in (client, server):
            agent.start()
            stack.callback(agent.kill_workers)
            stack.callback(agent.kill)
        host = loopback_address()
        rpc = f"-rpc-addr={host}:7373"
        command = ["serf", "agent", "-node=serf", f"-bind={host}:{SERF_PORT}", rpc, "-profile=lan"]
        serf = stack.enter_context(subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL))
        stack.callback(serf.kill)
        wait_until(lambda: server.writes() and client.members(), timeout_s=WAIT_S_MAX, why=server.log.read_text)
        pids = [client.running.pid, server.running.pid, serf.pid]
        alone_mib = [rss_mib(pid) for pid in pids]
        crowd.agents = [(address, SERF_PORT) for address in (client.address, server.address, host)]

        (register_s,), _ = _cost(pids[1:2], lambda: _register_all(server, crowd, members))
        (join_s, seed_s), joined_s = _cost(pids[:2], lambda: _join(client, server.gossip_address))
        subprocess.run(["serf", "join", rpc, crowd.address], check=True, stdout=subprocess.DEVNULL)
        time.sleep(SETTLE_S)
        assert len(json.loads(server.get("/v1/catalog/nodes"))) >= members
        rest, rest_s = _cost(pids, lambda: time.sleep(REST_S))
        mib = [rss_mib(pid) - alone for pid, alone in zip(pids, alone_mib, strict=True)]
        exchanges, _ = _cost(pids, lambda: [crowd.push_pull(agent) for agent in crowd.agents * REPEATS])
        (list_s,), _ = _cost(pids[:1], lambda: [client.get("/v1/agent/members") for _ in range(REPEATS)])
        assert len(client.members()) > members
        crowd.is_restarting = True
        restart, restart_s = _cost(pids, lambda: time.sleep(RESTART_S))
    interval_s = LAN.push_pull_interval_s * (1 + math.ceil(math.log2(members / 32)))
    at_rest = [one / rest_s + 2 * each / REPEATS / interval_s for one, each in zip(rest, exchanges, strict=True)]
    return {
        "CPU at rest (client/leader/Serf)": "/".join(f"{100 * one:.1f}" for one in at_rest) + " %",
        "CPU while all members restart (client/leader/Serf)": "/".join(
            f"{100 * one / restart_s:.1f}" for one in restart
        )
        + " %",
        "Added memory (client/leader/Serf)": "/".join(f"{one:.0f}" for one in mib) + " MiB",
        "Time to join": f"{joined_s:.1f} s",
        "CPU time of a join (client/seed)": f"{join_s:.2f}/{seed_s:.2f} s",
        "CPU time to list the members": f"{list_s / REPEATS:.2f} s",
        "CPU time to register all members in the catalog": f"{register_s:.1f} s",
    }


def main(arguments=()) -> int:
    """Print the table. Return 0 if the bar is met."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--members", type=int, nargs="+", default=[5000, 10_000])
    parser.add_argument("--no-simulation", action="store_true", help="measure only the real agents")
    options = parser.parse_args(list(arguments))
    require("serf")
    columns, met = [], True
    for members in options.members:
        simulated, is_met = ({}, True) if options.no_simulation else simulate(members)
        columns.append(simulated | measure_agents(members))
        met &= is_met
    print("| Members |", " | ".join(f"{members:,}" for members in options.members), "|")
    print("|---" * (1 + len(columns)) + "|")
    for title in columns[0]:
        print(f"| {title} |", " | ".join(column[title] for column in columns), "|")
    if options.no_simulation:
        return 0
    return verdict(f"no false failure, and 99 % know of a failure within {KNOWN_S_MAX:g} s", met=met)


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
