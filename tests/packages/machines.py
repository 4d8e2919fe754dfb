"""Clean Debian hosts under real systemd, in namespaces on one link. Needs root and `.ci/install debian_root`.

To try the packages by hand, `python -m tests.packages.machines dist server1 host1` starts such hosts, with `dist` at
/packages, and prints the command that enters each. They end with this program, and leave nothing behind.
They can run units and containers, so they need `.ci/install compose_root`.
"""

import atexit
import os
import shlex
import shutil
import signal
import subprocess
import sys
import sysconfig
import tempfile
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from pathlib import Path

from tests.packages.journal import KILLED, Journal
from tests.support import crashes
from tests.support.agents.processes import wait_until
from tests.support.crashes.logs import WORKER_DOWN
from tests.support.host import namespaces

ROOT = Path(__file__).parents[2]
DEBIAN_ROOT = ROOT / ".tools/debian-root"
WORKLOADS_ROOT = DEBIAN_ROOT.with_name("workloads-root")  # from `.ci/install workloads_root`
COMPOSE_ROOT = DEBIAN_ROOT.with_name("compose-root")  # likewise
SMOKE_ROOT = DEBIAN_ROOT.with_name("smoke-root")  # likewise
NEWEST_DOCKER = DEBIAN_ROOT.with_name("newest-docker")  # likewise; DOCKER=newest lays it over COMPOSE_ROOT
DEADLINE_S = 600.0  # for a command or a boot
WAIT_S = 60.0  # for a condition
LONG_WAIT_S = 180.0  # for one that follows a boot, or a timer of Mesh that takes up to a minute itself
DATA_DISK = "/mnt/data"
_ENVIRONMENT = ("PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin", "HOME=/root", "LANG=C.UTF-8")
_CGROUPS = Path("/sys/fs/cgroup")
DEPENDENCIES, PYTHON = "/opt/dependencies", "/opt/python"  # Debian's own Python is too old for the sources
SOURCES = {  # not in DEBIAN_ROOT
    ROOT: "/opt/sources",
    Path(sysconfig.get_path("purelib")): DEPENDENCIES,
    Path(sys.base_prefix).resolve(): PYTHON,
}
# The arguments are the lower layer, the work folder and the network namespace, and then the command. It exits with 133
# for a reboot, which the namespace and the engines' folders outlive. While the pipe `power` exists, the host stays off.
_BOOT = """mount -t overlay overlay -o "lowerdir=$1,upperdir=$2/upper,workdir=$2/work,volatile" "$2/root"
for engine in docker containers; do mount -t tmpfs -o mode=710 tmpfs "$2/$engine"; done
[ ! -e "$2/disk.img" ] || mount -o loop,nobarrier "$2/disk.img" "$2/disk"
power=$2/power network=$3; shift 3
until setpriv --pdeathsig=TERM "$@"; do
    [ $? = 133 ] || [ -p "$power" ] || exit
    ip netns exec "$network" nft flush ruleset
    [ ! -p "$power" ] || read -r _ <"$power"
done
"""
# The arguments are the lower layer, the work folder and the folder of the deb.
_INSTALL = """mount -t overlay overlay -o "lowerdir=$1,upperdir=$2/upper,workdir=$2/work,volatile" "$2/root"
mount --rbind /dev "$2/root/dev"
mount --bind "$3" "$2/root/mnt"
env -i PATH=/usr/sbin:/usr/bin chroot "$2/root" sh -c 'dpkg --install /mnt/mesh_*.deb'
"""


def mounted(path: Path) -> Path:
    """Return the path at which the hosts find a file of this checkout."""
    return SOURCES[ROOT] / path.relative_to(ROOT)


class Machine:
    """A booted host."""

    def __init__(self, name: str, network: namespaces.Host, find_init: Callable[[int], int], power: Path) -> None:
        self.name, self.network, self.address = name, network, network.address
        self._find_init, self.init_pid = find_init, find_init(0)
        self._power = power
        self.journal = Journal(self)

    @property
    def is_on(self) -> bool:
        return not self._power.exists()

    def path(self, inside: str) -> Path:
        """Return the path at which this process finds a file of the running host."""
        return Path(f"/proc/{self.init_pid}/root{inside}")

    @property
    def enter(self) -> list[str]:
        return ["nsenter", "--all", f"--target={self.init_pid}", "env", "-i", "--chdir=/root", *_ENVIRONMENT]

    def reboot(self) -> None:
        """Shut down in order, and return once the new systemd runs. The nftables rules are lost."""
        self.run("systemctl reboot")
        self._wait_for_boot()

    def power_off(self, *, is_clean: bool = False) -> None:
        """Shut down in order, or else end all processes unnoticed by other hosts. Unsynced writes are not lost."""
        crashes.gather(self.journal)  # the host may stay off
        os.mkfifo(self._power)
        if is_clean:
            self.run("systemctl reboot")
        else:
            self.network.set_link(is_connected=False)
            os.kill(self.init_pid, signal.SIGKILL)
        wait_until(lambda: not Path(f"/proc/{self.init_pid}").exists(), timeout_s=DEADLINE_S)
        self.network.set_link(is_connected=False)
        with self.network.entered():
            bridges = subprocess.check_output(["ip", "-brief", "link", "show", "type", "bridge"], text=True)
            namespaces.ip(*(f"link delete {line.split()[0]}" for line in bridges.splitlines()))

    def power_on(self) -> None:
        self.network.set_link(is_connected=True)
        self._power.write_text("on\n")
        self._power.unlink()
        self._wait_for_boot()

    def kill_unit(self, unit: str) -> None:
        """Send SIGKILL to all processes of one of Mesh's daemons, which does not count as a crash."""
        crashes.allow(KILLED, source=f"{self.name} {unit}.service", count_max=1)
        self.require(f"systemctl kill --signal=KILL {unit}")

    def kill_workers(self, *pids: str) -> None:
        """Kill processes of the workers. The agent's report of their loss does not count as a crash."""
        crashes.allow(WORKER_DOWN, source=f"{self.name} mesh.service", count_max=len(pids))
        self.require(f"kill -KILL {' '.join(pids)}")

    def _wait_for_boot(self) -> None:
        self.init_pid = self._find_init(self.init_pid)
        self.eventually("systemctl is-active basic.target", timeout_s=LONG_WAIT_S)

    def run(self, command: str) -> tuple[int, str]:
        """Run a shell command as root. Return its status and its output."""
        result = subprocess.run(
            [*self.enter, "bash", "-o", "pipefail", "-c", command],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=DEADLINE_S,
        )
        return result.returncode, result.stdout.strip()

    def require(self, command: str) -> str:
        status, output = self.run(command)
        assert status == 0, f"{self.name}$ {command}\n{output}\n{self.run('journalctl -u mesh -n 30')[1]}"
        return output

    def eventually(self, command: str, expected: str = "", *, timeout_s: float = WAIT_S) -> str:
        """Repeat a command until it succeeds and its output contains `expected`."""
        deadline = time.monotonic() + timeout_s
        while (result := self.run(command))[0] or expected not in result[1]:
            assert time.monotonic() < deadline, f"{self.name}$ {command}\n{result[1]}"
            time.sleep(0.5)
        return result[1]


@contextmanager
def _own_cgroups(name: str) -> Iterator[list[Path]]:
    """Create a cgroup for one systemd, in each hierarchy in which systemd tracks processes."""
    mounts = {"": _CGROUPS}
    if not (_CGROUPS / "cgroup.controllers").exists():
        mounts = {"": _CGROUPS / "unified", "name=systemd": _CGROUPS / "systemd"}
    current = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
    groups = [mount / current[kind].strip("/") / name for kind, mount in mounts.items() if mount.exists()]
    for group in groups:
        group.mkdir()
    try:
        yield groups
    finally:
        for group in groups:
            for folder, _, _ in os.walk(group, topdown=False):
                os.rmdir(folder)


def _child(parent: int, name: str) -> int:
    found = subprocess.run(["pgrep", "--newest", "--exact", f"--parent={parent}", name], capture_output=True).stdout
    return int(found or 0)


def _init_pid(nspawn: subprocess.Popen, log: Path, former: int) -> int:
    deadline = time.monotonic() + DEADLINE_S
    while nspawn.poll() is None and time.monotonic() < deadline:
        if (parent := _child(nspawn.pid, "systemd-nspawn")) and (found := _child(parent, "systemd")) not in (0, former):
            return found
        time.sleep(0.2)
    raise AssertionError(f"systemd did not start:\n{log.read_text()}")


def _layers(root: Path) -> str:
    is_newest = root == COMPOSE_ROOT and os.environ.get("DOCKER") == "newest"
    return f"{NEWEST_DOCKER}:" * is_newest + str(root.resolve())


def lasting_folder(prefix: str) -> Path:
    """Create a folder that is removed when this process ends."""
    folder = Path(tempfile.mkdtemp(prefix=prefix))
    folder.chmod(0o755)  # apt reads as its own user
    atexit.register(shutil.rmtree, folder)
    return folder


@cache
def _installed_layers(root: Path, packages: Path) -> str:
    """Return the layers of a root with the deb installed. All hosts of this process share them."""
    work = lasting_folder("mesh-layer-")
    for part in ("upper", "work", "root"):
        (work / part).mkdir()
    command = ["unshare", "--mount", "--net", "sh", "-ec", _INSTALL, "sh", _layers(root), work, packages]
    subprocess.run(command, stdin=subprocess.DEVNULL, check=True, timeout=DEADLINE_S)
    return f"{work}/upper:{_layers(root)}"


def _create_data_disk(work: Path) -> list[str]:
    """Create a small filesystem for Mesh's data directories, and return nspawn's options that mount it."""
    disk, folders = work / "disk", ("mesh", "mesh-workloads")
    for folder in folders:
        (disk / folder).mkdir(parents=True)
    subprocess.run(["mkfs.ext4", "-q", "-m0", "-b4096", "-d", disk, work / "disk.img", "384M"], check=True)
    return [f"--bind={disk}:{DATA_DISK}", *(f"--bind={disk / folder}:/var/lib/{folder}" for folder in folders)]


@contextmanager
def _booted(
    name: str, network: namespaces.Host, packages: Path, root: Path, *, has_data_disk: bool, has_mesh: bool
) -> Iterator[Machine]:
    layers = _installed_layers(root, packages.resolve()) if has_mesh else _layers(root)
    with tempfile.TemporaryDirectory(prefix="mesh-host-") as folder, _own_cgroups(Path(folder).name) as groups:
        work = Path(folder)
        for part in ("upper/etc", "work", "root", "docker", "containers"):
            (work / part).mkdir(parents=True)
        (work / "upper/etc/hostname").write_text(f"{name}\n")
        join = "".join(f"echo $$ >{shlex.quote(str(group))}/cgroup.procs; " for group in groups)
        command = [
            *("setpriv", "--pdeathsig=TERM", "unshare", "--mount", "sh", "-ec", join + _BOOT, "sh"),
            *(layers, work, network.namespace, "systemd-nspawn", "--boot", f"--directory={work}/root"),
            *(f"--machine={work.name.replace('_', '0')}", "--register=no", "--keep-unit", "--console=read-only"),
            *("--link-journal=no", "--resolv-conf=off", "--timezone=off", f"--bind-ro={packages.resolve()}:/packages"),
            f"--network-namespace-path=/run/netns/{network.namespace}",
            "--system-call-filter=landlock_create_ruleset landlock_add_rule landlock_restrict_self",  # as on a host
            *(_create_data_disk(work) if has_data_disk else ()),
        ]
        environment = dict(os.environ)
        if root != DEBIAN_ROOT:  # units and container engines need these, and a folder that is no overlay
            command += ("--capability=all", "--system-call-filter=add_key keyctl bpf")
            command += (f"--bind={work}/{engine}:/var/lib/{engine}" for engine in ("docker", "containers"))
            command += (f"--bind-ro={folder}:{inside}" for folder, inside in SOURCES.items())
            environment |= {"SYSTEMD_NSPAWN_UNIFIED_HIERARCHY": "1", "SYSTEMD_NSPAWN_API_VFS_WRITABLE": "network"}
        with (work / "log").open("w") as log:
            nspawn = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment)
        try:
            machine = Machine(name, network, partial(_init_pid, nspawn, work / "log"), work / "power")
            try:
                yield machine
            finally:
                if machine.is_on:
                    os.kill(machine.init_pid, signal.SIGKILL)  # and with it, every process of the host
                    nspawn.wait(DEADLINE_S)
        finally:
            nspawn.terminate()
            nspawn.wait(DEADLINE_S)


def _save_journal(machine: Machine) -> None:
    """Write a host's journal to .results/journals, under the name of the test's file."""
    test_file = Path(os.environ.get("PYTEST_CURRENT_TEST", "").partition("::")[0]).stem
    if machine.is_on:
        (folder := ROOT / ".results/journals").mkdir(parents=True, exist_ok=True)
        journal = machine.run("journalctl --merge --output=short-precise --lines=20000")[1]
        (folder / f"{test_file}-{machine.network.namespace}-{machine.name}.log").write_text(journal)


@contextmanager
def machines(
    names: Sequence[str],
    packages: Path,
    root: Path = DEBIAN_ROOT,
    *,
    has_data_disk: bool = False,
    with_mesh: Collection[str] = (),
) -> Iterator[dict[str, Machine]]:
    """Boot a host for each name, at 10.78.0.1 and upwards. Those `with_mesh` have the deb installed already.

    A data disk is mounted at DATA_DISK, for a test to fill.
    """
    with namespaces.hosts(len(names)) as networks, ExitStack() as stack:
        booted = [
            stack.enter_context(
                _booted(name, network, packages, root, has_data_disk=has_data_disk, has_mesh=name in with_mesh)
            )
            for name, network in zip(names, networks, strict=True)
        ]
        for machine in booted:
            machine.eventually("systemctl is-active multi-user.target", timeout_s=LONG_WAIT_S)
            stack.enter_context(crashes.watching(machine.journal))
            if "CI" in os.environ:  # a fixture does not learn that a test has failed
                stack.callback(_save_journal, machine)
        yield {machine.name: machine for machine in booted}


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    with machines(sys.argv[2:], Path(sys.argv[1]), COMPOSE_ROOT) as started:
        for one in started.values():
            print(f"{one.name} ({one.address}): {shlex.join(one.enter)} bash", flush=True)
        signal.pause()
