"""Three hosts that run both stacks. The stack in the mesh is set up as in the Compose tutorial."""

import os
import re
import shutil
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

from agent.cluster.ca.leaf_files import LeafFiles
from tests.packages.machines import COMPOSE_ROOT, ROOT, Machine, machines
from tests.packages.twin.stack import (
    ALL_APPS,
    ALLOWED,
    APPS,
    CLIENT,
    DENIED,
    HOSTS,
    MESH,
    OTHER_CLIENT,
    PLAIN,
    SERVER,
    SIDES,
    SITE,
    Route,
    compose_file,
    unit_settings,
)
from tests.packages.twin.traffic import call
from tests.packages.workload_hosts import INSTALL, write, write_unit
from tests.support.agents.processes import wait_until

DAY_S = 24 * 3600
RENEWAL_AGE_S_MAX = 47 * 3600
REPAIR_S = 120.0
IMAGE = """systemctl enable --now docker && install -dm 1777 empty/{tmp,run} &&
tar -c /bin /sbin /lib* /etc -C empty tmp run | docker import --change 'ENV PATH=/usr/sbin:/usr/bin' - programs"""
_CLOCK_FILE = "/usr/lib/faketime.txt"  # where the workers' sandbox can read it
_CLOCK_REREAD_S = 2.1
_CLOCK = f"""[Service]
Environment=LD_PRELOAD=/usr/lib/libfaketime.so FAKETIME_TIMESTAMP_FILE={_CLOCK_FILE} FAKETIME_CACHE_DURATION=1
Environment=FAKETIME_DONT_FAKE_MONOTONIC=0 FAKETIME_FORCE_MONOTONIC_FIX=0 NO_FAKE_STAT=1 FAKETIME_DISABLE_SHM=1"""


def concurrently(function: Callable, arguments: Iterable) -> None:
    with ThreadPoolExecutor() as pool:
        list(pool.map(function, arguments))


def released_deb(commit: str) -> Path:
    folder = ROOT / f".tools/deb-{commit}"
    if not folder.with_suffix(".installed").exists():
        subprocess.run([ROOT / ".ci/install", "released_deb"], env=os.environ | {"RELEASE": commit}, check=True)
    (deb,) = folder.glob("*.deb")
    return deb


class Deployment:
    """The hosts, the routes on which no call may succeed, and the time that has passed for agents and workers."""

    def __init__(self, hosts: dict[str, Machine], clock_files: list[int]) -> None:
        self.hosts, self.server = hosts, hosts[SERVER]
        self.forbidden: set[Route] = set()
        self._clock_files, self._passed_s = clock_files, 0
        self._write_clocks()

    def add_unit(self, side: str, name: str) -> None:
        app = ALL_APPS[name]
        host, unit = self.hosts[app.host], f"{side}-{name}"
        write_unit(host, unit, unit_settings(side, name))
        if side == MESH:
            self.server.require(f"mesh service grant {unit}={host.name}")
            host.require(f"mesh service add {unit} -port {app.port} -unit {unit} -hosts-file=always")
        host.require(f"systemctl enable --now {unit}")

    def allow(self, route: Route) -> None:
        self.forbidden.discard(route)
        self.server.require(f"mesh intention create -replace {MESH}-{route[0]} {MESH}-{route[1]}")
        self._wait_for(lambda: call(self.hosts, MESH, route), f"{route} after its intention")

    def deny(self, route: Route) -> None:
        self.server.require(f"mesh intention create -replace -deny {MESH}-{route[0]} {MESH}-{route[1]}")
        self.forbidden.add(route)

    def pass_time(self, seconds: int) -> None:
        """Advance all clocks of the agents and their workers. No agent runs while two hosts disagree on the time."""
        self._passed_s += seconds
        running = [host for host in self.hosts.values() if host.is_on]
        concurrently(lambda host: host.run("systemctl kill --kill-whom=main --signal=STOP mesh"), running)
        self._write_clocks()
        time.sleep(_CLOCK_REREAD_S)
        concurrently(lambda host: host.run("systemctl kill --kill-whom=main --signal=CONT mesh"), running)

    def _write_clocks(self) -> None:
        for descriptor in self._clock_files:
            os.pwrite(descriptor, f"+{self._passed_s}\n".encode(), 0)

    def wait_until_repaired(self) -> None:
        """Wait until the cluster is complete, no certificate is overdue, and both stacks work."""
        self._wait_for(lambda: next(self._problems(), ""), "with no part missing")

    def _problems(self) -> Iterator[str]:
        for name, app in APPS.items():
            leaf = LeafFiles(self.hosts[app.host].path("/var/lib/mesh")).load(f"{MESH}-{name}")
            if not leaf or time.time() + self._passed_s - leaf.issued.valid_after_s > RENEWAL_AGE_S_MAX:
                yield f"{app.host} has stored no current certificate for {name}"
        for side in SIDES:
            for route in ALLOWED:
                if error := call(self.hosts, side, route):
                    yield f"{route} fails in {side}: {error}"
        if (members := self.server.run("mesh members")[1]).count(" alive ") != len(HOSTS):
            yield members

    @staticmethod
    def _wait_for(problem: Callable[[], str], context: str) -> None:
        wait_until(lambda: not problem(), timeout_s=REPAIR_S, interval_s=0.5, why=lambda: f"{context}: {problem()}")

    def save_logs(self, folder: Path, since_s: float = 0) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        for host in self.hosts.values():
            if host.is_on:
                journal = host.run(f"journalctl --merge --no-hostname --output=short-precise --since=@{since_s:.0f}")[1]
                (folder / f"{host.name}.log").write_text(journal)

    def set_up(self, deb: Path | None = None) -> None:
        """Install the package under test or else `deb`, and start both stacks."""
        concurrently(lambda host: self._install(host, deb), self.hosts.values())
        self.server.require(f"mesh init -address {self.server.address}")
        concurrently(self._join, (CLIENT, OTHER_CLIENT))
        self.server.require(f"mesh service grant {MESH}-web={CLIENT}")
        concurrently(self._start_apps, self.hosts.values())
        names = f"-subj /CN={SITE} -addext subjectAltName=DNS:{SITE}"
        self.hosts[CLIENT].require(
            f"openssl req -x509 -newkey rsa:2048 -days 3650 -nodes -keyout shop.key -out shop.crt {names}"
            f" && mesh expose {MESH}-web -host {SITE} -cert shop.crt -key shop.key"
        )
        # Labels and shared networks allow the calls between containers.
        concurrently(
            self.allow, (route for route in (*ALLOWED, *DENIED) if route in DENIED or not APPS[route[1]].container)
        )
        concurrently(self.deny, DENIED)
        self.wait_until_repaired()

    def _install(self, host: Machine, deb: Path | None) -> None:
        shutil.copy(*Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"), host.path("/usr/lib/libfaketime.so"))
        host.require("echo nameserver 127.0.0.1 >/etc/resolv.conf && mkdir /etc/systemd/system/mesh.service.d")
        write(host, "/etc/systemd/system/mesh.service.d/clock.conf", _CLOCK)
        if deb:
            shutil.copy(deb, host.path("/root/mesh.deb"))
        host.require("dpkg --install mesh.deb" if deb else INSTALL)

    def _join(self, name: str) -> None:
        token = re.findall(r"mesh1\.\S+", self.server.require("mesh join-token create"))[0]
        self.hosts[name].require(f"mesh join {token}")

    def _start_apps(self, host: Machine) -> None:
        apps = {name: app for name, app in APPS.items() if app.host == host.name}
        if any(app.container for app in apps.values()):
            host.require(f"{IMAGE} && mkdir {MESH} {PLAIN}")
            for side in SIDES:
                write(host, f"{side}/compose.yaml", compose_file(side, host.name))
            host.require(f"cd {PLAIN} && docker compose up -d")
            host.require(f"cd {MESH} && mesh compose add && docker compose up -d")
        for name, app in apps.items():
            if not app.container:
                for side in SIDES:
                    self.add_unit(side, name)


@contextmanager
def deployment(packages: Path, logs: Path, deb: Path | None = None) -> Iterator[Deployment]:
    """Yield a working deployment. If its setup fails, save the hosts' journals in `logs`."""
    with machines(HOSTS, packages, COMPOSE_ROOT, has_data_disk=True) as hosts, ExitStack() as stack:
        # An open file can also be written while its host is off.
        clock_files = [stack.enter_context(host.path(_CLOCK_FILE).open("wb")).fileno() for host in hosts.values()]
        deployed = Deployment(hosts, clock_files)
        try:
            deployed.set_up(deb)
        except AssertionError:
            deployed.save_logs(logs)
            raise
        yield deployed
