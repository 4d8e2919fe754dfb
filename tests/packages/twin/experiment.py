"""Plays events on both stacks under traffic, and compares the results."""

import math
import shlex
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from itertools import groupby
from pathlib import Path

from tests.packages.twin.comparison import LATER_S_MAX, Call, later_s, recovered_at_s
from tests.packages.twin.deployment import Deployment
from tests.packages.twin.events import ACTIONS, Action, Part
from tests.packages.twin.stack import ALLOWED, CLIENT, MESH, PLAIN, SIDES, Route, apps_on, hosts_of
from tests.packages.twin.table import Row
from tests.packages.twin.traffic import traffic

CONTROL_S = 120.0  # the wait for the stack without Mesh
PATIENCE_S = 40.0  # the further wait for the stack with Mesh
COMMAND_S = 150


def _wait_for_calls(routes: Sequence[Sequence[Call]], since_s: float, watch_s: float, timeout_s: float) -> bool:
    """Return whether all routes come to work for `watch_s`, counted from `since_s` at the earliest."""
    deadline_s = time.monotonic() + timeout_s + watch_s
    while not all(
        calls and calls[-1].started_s >= max(since_s, recovered_at_s(calls[:])) + watch_s for calls in routes
    ):
        if time.monotonic() > deadline_s:
            return False
        time.sleep(0.1)
    return True


class Experiment:
    """One test's steps. Each step adds a row to the table, and its calls to `calls.log` in the folder `logs`.

    Unless it `is_timed`, a route or a command is late only if it misses the deadline of the wait for it.
    """

    def __init__(self, deployed: Deployment, logs: Path, report: Callable[[Row], None], *, is_timed: bool) -> None:
        self.deployed, self._logs, self._report = deployed, logs, report
        self._is_timed = is_timed
        self._missing: list[Part] = []
        self._faults: list[str] = []
        self.is_repaired = False

    def remove(self, part: Part) -> None:
        self._missing.append(part)
        part.set_missing(self.deployed.hosts[part.host], True)

    def _restore(self, parts: Sequence[Part]) -> None:
        for part in parts:
            part.set_missing(self.deployed.hosts[part.host], False)

    def _working_routes(self) -> list[Route]:
        isolated = {part.host for part in self._missing if part.isolates_host}
        allowed = (route for route in ALLOWED if route not in self.deployed.forbidden)
        return [route for route in allowed if len(hosts_of(route)) == 1 or not hosts_of(route) & isolated]

    def play(
        self,
        name: str,
        action: Action | None = None,
        *,
        host: str = CLIENT,
        apps: Sequence[str] = (),
        absence_s: float = 0,
    ) -> None:
        """Play an action, by default `ACTIONS[name]`, on some or all applications of a host.

        A missing part that Mesh needs returns once the stack without Mesh has worked for a further `absence_s`.
        """
        action, routes = action or ACTIONS[name], self._working_routes()
        timeout_s = action.later_s_max + PATIENCE_S
        later_s_max = action.later_s_max if self._is_timed else timeout_s
        needed = [part for part in self._missing if part.is_needed]
        probes = [(side, route) for side in SIDES for route in routes]
        probes += [(MESH, route) for route in self.deployed.forbidden]
        with traffic(self.deployed.hosts, probes) as calls, ThreadPoolExecutor() as pool:
            started_s, returned_s = time.monotonic(), -math.inf
            mesh, plain = ([calls[side, route] for route in routes] for side in SIDES)
            commands = {
                side: [
                    pool.submit(self._run, host, command) for command in action.commands(side, apps or apps_on(host))
                ]
                for side in SIDES
            }
            if action.on_host:
                action.on_host(self.deployed, self.deployed.hosts[host])
            controls = [command.result() for command in commands[PLAIN]]
            acted_s = time.monotonic()
            has_control = _wait_for_calls(plain, acted_s, action.watch_s, CONTROL_S)
            if needed:
                time.sleep(absence_s)
                self._missing = [part for part in self._missing if part not in needed]
                self._restore(needed)
                returned_s = time.monotonic()
            results = [command.result() for command in commands[MESH]]
            since_s = max(acted_s, returned_s, *(ended_s for ended_s, _ in results))
            _wait_for_calls(mesh + plain, since_s, action.watch_s, timeout_s)
        step = " ".join((name, *apps)) + f" on {host}" * (host != CLIENT)
        self._log(step, calls)
        assert has_control, f"the stack without Mesh does not work after {step}"
        assert not any(error for _, error in controls), controls

        delays = {"->".join(route): later_s(calls[MESH, route], calls[PLAIN, route], returned_s) for route in routes}
        delays["the command"] = since_s - max(acted_s, returned_s)
        faults = [
            f"{subject} {'fails' if delay_s == math.inf else 'is late'}"
            for subject, delay_s in delays.items()
            if delay_s > later_s_max
        ]
        faults += [error for _, error in results if error and not needed]
        faults += [
            f"forbidden {'->'.join(route)} works"
            for route in self.deployed.forbidden
            if not all(call.error for call in calls[MESH, route])
        ]
        mesh_s, plain_s = (max(started_s, *map(recovered_at_s, side)) - started_s for side in (mesh, plain))
        worst_s = max(delays.values()) if self._is_timed else None
        self._report(Row(step=step, plain_s=plain_s, mesh_s=mesh_s, later_s=worst_s, faults=faults))
        self._faults += [f"{step}: {fault}" for fault in faults]

    def restore_all(self, later_s_max: float = LATER_S_MAX) -> None:
        if parts := self._missing[::-1]:
            self._missing = []
            self.play("return", Action(on_host=lambda *_: self._restore(parts), watch_s=1, later_s_max=later_s_max))

    def finish(self) -> None:
        """Restore all parts, wait until Mesh has repaired itself, and fail if it was worse at any step."""
        self.restore_all()
        self.deployed.wait_until_repaired()
        self.is_repaired = True
        assert not self._faults, f"see the logs in {self._logs}"

    def _run(self, host: str, command: str) -> tuple[float, str]:
        """Return the time at which a command ended, and its error."""
        status, output = self.deployed.hosts[host].run(f"timeout {COMMAND_S} bash -c {shlex.quote(command)}")
        return time.monotonic(), f"`{command}` exited with {status}: {output[-300:]!r}" if status else ""

    def _log(self, step: str, calls: Mapping[tuple[str, Route], Sequence[Call]]) -> None:
        lines = []
        for (side, route), results in calls.items():
            for error, group in groupby(results, lambda call: call.error):
                first, *others = group
                started = datetime.fromtimestamp(time.time() - time.monotonic() + first.started_s, UTC)
                lines.append(f"{started:%T.%f} {side} {'->'.join(route)}, {1 + len(others)} times: {error or 'OK'}\n")
        with (self._logs / "calls.log").open("a") as log:
            log.writelines([f"{step}\n", *sorted(lines)])
