"""A worker under callgrind that takes turns with its clients and applications (see lockstep.c)."""

import select
import socket
import struct
import subprocess
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path

import msgspec

from benchmarks.instructions.profiles import Profile, parse_profile
from tests.support.agents.processes import wait_until

RUN, START, DUMP = range(3)
TURN_S = 900  # the first turn starts Python under valgrind, perhaps on a busy machine

Handler = Callable[[], object]


class Lockstep(ExitStack):
    """A worker, and the sockets of its peers. A socket's handler raises ConnectionError to close it."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self._folder = folder
        self._handlers: dict[socket.socket, Handler] = {}

    def start(self, python: Path, environment: Mapping[str, str]) -> None:
        """Start the worker. No agent starts it, so it has no sandbox, and callgrind can write its profile."""
        folder, library = self._folder, self._folder / "lockstep.so"
        subprocess.run(["cc", "-O2", "-shared", "-fPIC", "-o", library, Path(__file__).with_suffix(".c")], check=True)
        command = [
            *("valgrind", "--quiet", "--vgdb=no", "--tool=callgrind", "--instr-atstart=no", "--collect-systime=yes"),
            *("--compress-strings=no", "--separate-recs=1", "--callgrind-out-file=profile"),
            *(python, "-P", "-m", "agent.dataplane.worker", "--control", folder / "worker.sock"),
        ]
        variables = {**environment, "LD_PRELOAD": str(library), "PYTHONHASHSEED": "0"}
        self._commands, theirs = socket.socketpair()
        self.enter_context(self._commands).settimeout(TURN_S)
        with theirs:
            self._process = self.enter_context(subprocess.Popen(command, stdin=theirs, cwd=folder, env=variables))
        self.callback(self._process.kill)
        self._await_idle()

    def configure(self, config: object) -> None:
        """Send a configuration in the worker's own format, which may be that of another release."""
        message = msgspec.msgpack.encode({"type": "Configure", "config": config})
        data = len(message).to_bytes(4) + message
        control = self.enter_context(socket.socket(socket.AF_UNIX))
        control.settimeout(TURN_S)
        control.connect(str(self._folder / "worker.sock"))
        while data:
            data = data[control.send(data) :]
            self.settle()
        self.until(lambda: select.select([control], [], [], 0)[0])
        reply = msgspec.msgpack.decode(control.recv(65536)[4:])
        assert reply["type"] == "Ack", f"the worker rejected its configuration: {reply}"

    def watch(self, sock: socket.socket, handler: Handler) -> None:
        """Call the handler whenever the socket is readable."""
        self.enter_context(sock).settimeout(TURN_S)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._handlers[sock] = handler

    def listen(self, address: tuple[str, int], application: Callable[[socket.socket], Handler]) -> None:
        """Serve an application, which returns the handler of each connection."""
        listener = socket.create_server(address)

        def accept() -> None:
            sock = listener.accept()[0]
            self.watch(sock, application(sock))

        self.watch(listener, accept)

    def settle(self, action: int = RUN, advance_ms: int = 0) -> None:
        """Send a command, and take turns until neither the worker nor a peer has anything to do."""
        while True:
            self._commands.sendall(struct.pack("ii", action, advance_ms))
            action, advance_ms = RUN, 0
            self._await_idle()
            if not (readable := select.select(self._handlers, [], [], 0)[0]):
                return
            for sock in readable:
                try:
                    self._handlers[sock]()
                except ConnectionError:
                    del self._handlers[sock]
                    sock.close()

    def until(self, condition: Callable[[], object]) -> None:
        """Take turns until the condition is true. The worker's clock stands still."""
        wait_until(lambda: self.settle() or condition(), why=lambda: "the worker is idle, and has not responded")

    def profile(self, calls: int) -> Profile:
        """Return the counts since START, for one of so many calls."""
        self.settle(DUMP)
        profile = parse_profile((self._folder / "profile.1").read_text(), calls)
        assert not profile.system_calls["epoll_pwait"], "callgrind counted the waits of lockstep.c"
        return profile

    def _await_idle(self) -> None:
        assert self._commands.recv(1), f"the worker exited with status {self._process.wait(TURN_S)}"
        wait_until(self._threads_sleep, timeout_s=TURN_S, interval_s=0.0005, why=lambda: "a thread stays busy")

    def _threads_sleep(self) -> bool:
        """Return whether all threads wait, including those that write logs and export spans."""
        with suppress(FileNotFoundError, ProcessLookupError):  # a thread has just ended
            threads = Path(f"/proc/{self._process.pid}/task").iterdir()
            return all(b") S " in (thread / "stat").read_bytes() for thread in threads)
        return False
