"""Hosts on which the manual's examples run: each is a bash session in its own network, mount and PID namespaces."""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.manual.pages import ROOT, Command, File
from tests.support import crashes
from tests.support.agents.processes import wait_until
from tests.support.crashes.logs import LogFolder
from tests.support.host.namespaces import Host, hosts

RETRY_S = float(os.environ.get("MANUAL_RETRY_S", "60"))
COMMAND_S = 180.0
# Every host gets empty folders of its own here. An overlay keeps the machine's files visible and unchanged.
PRIVATE_FOLDERS = ("/etc", "/var/lib", "/var/log")


class Terminal:
    """A user's bash on one host. Variables, the working directory and background jobs last between commands.

    Commands and their output pass through `folder`, which the host sees as `host_folder`.
    """

    def __init__(self, name: str, process: subprocess.Popen, folder: Path, host_folder: Path) -> None:
        self.name, self._process = name, process
        self._folder, self._host_folder = folder, host_folder
        self._count = 0

    def run(self, text: str) -> tuple[int, str]:
        """Run a command and return its exit status and its output, with stderr."""
        self._count += 1
        script, output, status = (self._folder / f"{self._count}.{end}" for end in ("sh", "out", "status"))
        script.write_text(f"{text}\n")
        stem = self._host_folder / script.stem
        self._process.stdin.write(f". {stem}.sh </dev/null >{stem}.out 2>&1; echo $? >{stem}.status\n")
        self._process.stdin.flush()
        wait_until(
            lambda: status.exists() and status.read_text().endswith("\n"),
            timeout_s=COMMAND_S,
            why=lambda: f"{self.name}$ {text}\ndid not end:\n{output.read_text()}",
        )
        return int(status.read_text()), output.read_text(errors="replace")

    def require(self, text: str) -> str:
        """Run a command that must succeed, and return its output."""
        status, output = self.run(text)
        assert status == 0, f"{self.name}$ {text}\n{output}"
        return output

    def save(self, file: File) -> None:
        self._count += 1
        source = self._folder / f"{self._count}.file"
        source.write_text(file.text)
        self.require(f"install -D -m 644 {self._host_folder / source.name} {file.name}")

    def follow(self, command: Command, *, retry_s: float = RETRY_S) -> None:
        """Repeat the command until it prints what is expected."""
        command.check(lambda: self.run(command.text), retry_s)

    def perform(self, step: File | Command, *, retry_s: float = RETRY_S) -> None:
        """Take a step of a page. A command runs once, as in a script, unless the page says to repeat it."""
        if isinstance(step, File):
            self.save(step)
        else:
            self.follow(step, retry_s=retry_s if step.is_repeated else 0)

    def close(self) -> None:
        self._process.stdin.close()
        self._process.kill()
        self._process.wait()


class Shell(Terminal):
    """A terminal on a new host, which ends with it."""

    def __init__(self, name: str, host: Host, folder: Path) -> None:
        self.address, self.home = host.address, folder / "home"
        shutil.copytree(ROOT / "examples", self.home / "examples")
        (folder / "layers").mkdir()
        (folder / "tmp").mkdir()
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        environment = {"PATH": path, "HOME": str(self.home), "TMPDIR": str(folder / "tmp"), "LANG": "C.UTF-8"}
        environment["MESH_WAIT"] = f"{RETRY_S}s"  # a loaded machine may need more than the default
        # When bash ends, the kernel ends every process of its PID namespace, including detached workers.
        command = ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc", "--uts", "bash", "--norc"]
        with host.entered():
            process = subprocess.Popen(command, stdin=subprocess.PIPE, cwd=self.home, env=environment, text=True)
        super().__init__(name, process, folder, folder)
        self.require(f"hostname {name} && mount -t tmpfs tmpfs {folder}/layers")
        for private in PRIVATE_FOLDERS:
            self.make_private(private)
        self.logs = (
            LogFolder(name, folder, "*.out", "home/*.log", "home/*/worker.log", "tmp/tmp.*"),  # of background jobs
            LogFolder(name, Path(f"/proc/{process.pid}/root/var"), "log/mesh.journal", "lib/mesh/worker.log"),
        )

    def drop_root(self) -> None:
        """Continue as a user without capabilities. A user namespace keeps the checkout readable for it."""
        self._process.stdin.write("exec unshare --map-user=1000 --map-group=1000 bash --norc\n")
        assert self.require("id -u") == "1000\n"

    def make_private(self, path: str) -> None:
        """Make changes below the path visible on this host only."""
        layer = self._folder / "layers" / path.replace("/", "_")
        options = f"lowerdir={path},upperdir={layer}/upper,workdir={layer}/work"
        self.require(f"mkdir -p {layer}/upper {layer}/work && mount -t overlay overlay -o {options} {path}")


@contextmanager
def shells(names: Sequence[str], folder: Path) -> Iterator[dict[str, Shell]]:
    """Start a shell on a new host for each name. The hosts share a link and have 10.78.0.1, 10.78.0.2 and so on."""
    with hosts(len(names)) as made, ExitStack() as stack:
        started = {}
        for name, host in zip(names, made, strict=True):
            started[name] = Shell(name, host, folder / name)
            stack.callback(started[name].close)
            for logs in started[name].logs:
                stack.enter_context(crashes.watching(logs))
        yield started
