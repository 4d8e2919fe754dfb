"""Runs each Compose command on a project without Mesh and on one with it, and compares the receivers of their calls."""

import json
import socket
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import yaml

from tests.packages.machines import Machine
from tests.packages.twin.edits.project import ALIAS, FIRST, LINK, NAMES, SECOND, UPSTREAM, Project, Service
from tests.packages.twin.stack import MESH, PLAIN
from tests.support.agents.processes import wait_until

SETTLE_S = 45.0
# Mesh learns of a listener at an unexposed port only when it next reads the container's sockets.
# Until then, calls to that port reach the declared one.
UNNOTICED_PORT_S_MAX = 1.0
TARGETS = [(host, port) for host in (*NAMES, ALIAS, LINK, UPSTREAM) for port in (FIRST, SECOND)]
_REQUEST = " ".join(f"{host}:{port}" for host, port in TARGETS)

Calls = dict[tuple[Service, int, str, int], tuple[Service, int] | None]  # by caller, replica, host and port


def _parse(outputs: list[str]) -> Calls:
    calls, replicas = {}, Counter()
    for identity, *results in map(str.splitlines, outputs):
        replicas[caller := Service(**json.loads(identity))] += 1
        for target, result in zip(TARGETS, results, strict=True):
            receiver, _, port = result.rpartition(" ")
            calls[caller, replicas[caller], *target] = (
                (Service(**json.loads(receiver)), int(port)) if receiver else None
            )
    return calls


class Twins:
    """`store` is the target of `mesh.upstreams` at the latest deployment. `counts` has the outcomes of all calls.

    Unless it `is_timed`, Mesh has as long to notice an unexposed port as to make a permitted call work.
    """

    def __init__(self, host: Machine, project: Project, *, is_timed: bool = False) -> None:
        self._host, self._project, self._is_timed = host, project, is_timed
        self.store = project.store
        self.counts = Counter()

    def save(self) -> None:
        for side in (PLAIN, MESH):
            self._host.path(f"/root/{side}/compose.yaml").write_text(self._project.text())

    def wait_for_override(self) -> None:
        path, names = self._host.path(f"/root/{MESH}/compose.override.yaml"), self._project.services.keys()
        wait_until(lambda: yaml.safe_load(path.read_text())["services"].keys() == names, timeout_s=SETTLE_S)

    def compose(self, arguments: str) -> None:
        with ThreadPoolExecutor() as pool:
            list(pool.map(self._host.require, (f"cd {side} && docker compose {arguments}" for side in (PLAIN, MESH))))

    def compare_running(self, *, must_work: bool = True) -> None:
        listed = self._host.require("docker ps --format '{{.ID}} {{.Names}}'").splitlines()

        def calls(side: str) -> Calls:
            with ThreadPoolExecutor() as pool:
                return _parse(list(pool.map(self._call_from, (row.split()[0] for row in listed if f" {side}-" in row))))

        self._compare(calls, SETTLE_S, must_work=must_work)

    def compare_one_off(self, name: str) -> None:
        """A migration has no second attempt."""
        command = f"docker compose run --rm --no-deps -T {name} '{_REQUEST}' 2>errors || ! cat errors"
        self._compare(lambda side: _parse([self._host.require(f"cd {side} && {command}")]), 0, must_work=True)

    def _call_from(self, container: str) -> str:
        with socket.socket(socket.AF_UNIX) as sock:
            connect = partial(sock.connect_ex, str(self._host.path(f"/control/{container}")))
            wait_until(lambda: connect() == 0, timeout_s=SETTLE_S)
            sock.settimeout(4 * SETTLE_S)
            sock.sendall(_REQUEST.encode())
            return b"".join(iter(partial(sock.recv, 4096), b"")).decode()

    def _compare(self, calls: Callable[[str], Calls], settle_s: float, *, must_work: bool) -> None:
        """Require the right receivers from the first call on, and all permitted calls within `settle_s`."""
        started_s = called_s = time.monotonic()
        meshed, plain, deadline = calls(MESH), calls(PLAIN), time.monotonic() + settle_s
        if None in (plain.get(call) for call, receiver in meshed.items() if receiver):
            plain = calls(PLAIN)  # a container may not have listened yet
        plain |= {call: (Service(name=self.store), FIRST) for call in plain if call[2:] == (UPSTREAM, FIRST)}
        notice_s = min(UNNOTICED_PORT_S_MAX, settle_s) if self._is_timed else settle_s
        while True:
            assert meshed.keys() == plain.keys()
            outcomes = {call: _outcome(call, plain, receiver) for call, receiver in meshed.items()}
            self.counts.update(outcomes.values())
            is_due = {
                "wrong receiver": True,
                "unnoticed port": called_s >= started_s + notice_s,
                "failed": must_work and time.monotonic() >= deadline,
            }
            faults = [
                f"{outcome}: {call} reached {meshed[call]}, not {plain[call]}"
                for call, outcome in outcomes.items()
                if is_due.get(outcome)
            ]
            assert not faults, "\n".join(faults)
            if not must_work or is_due.keys().isdisjoint(outcomes.values()):
                return
            time.sleep(0.3)
            called_s, meshed = time.monotonic(), calls(MESH)


def _outcome(call: tuple[Service, int, str, int], plain: Calls, reached: tuple[Service, int] | None) -> str:
    caller, replica, host, port = call
    if reached == plain[call]:
        return "same receiver" if reached else "no receiver"
    callee, _ = reached or plain[call]
    is_by_name = caller.is_named or callee.is_named or host == UPSTREAM
    if reached is None:
        return "undeclared port" if is_by_name and port == SECOND and callee.second_port != "declared" else "failed"
    if is_by_name and callee.second_port in ("", "listening") and reached == plain[caller, replica, host, FIRST]:
        return "unnoticed port" if callee.second_port else "only port"
    return "wrong receiver"
