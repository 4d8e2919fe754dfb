"""Hosts as network namespaces on one link, and this thread as any user on any of them. Needs root and iproute2."""

import ctypes
import itertools
import os
import socket
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from trio._core import _thread_cache

from tests.support.host.needs import needs

TIMEOUT_S = 5.0
_CLONE_NEWNET = 0x40000000
_LIBC = ctypes.CDLL(None, use_errno=True)
_NUMBERS = itertools.count(1)

needs_namespaces = needs("ip", "nft", as_root=True)


class Host:
    """A network namespace whose interface eth0 is on the link."""

    def __init__(self, number: int, switch: Host | None = None) -> None:
        self.namespace = f"mesh-test-{os.getpid()}-{next(_NUMBERS)}"
        self.address = f"10.78.0.{number}"
        self.address_v6 = f"fd78::{number}"
        self._switch, self._port = switch, f"port{number - 1}"

    def set_link(self, *, is_connected: bool) -> None:
        """Cut or restore the link at the switch. The host keeps its address, and its packets vanish."""
        with self._switch.entered():
            ip(f"link set {self._port} {'master hub' if is_connected else 'nomaster'}")

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Sockets and processes that this thread makes belong to this host."""
        with open("/proc/thread-self/ns/net") as home, open(f"/run/netns/{self.namespace}") as here:
            assert _LIBC.setns(here.fileno(), _CLONE_NEWNET) == 0
            # A thread stays in the namespace where it started. Trio reuses threads, and starts processes from them.
            shared, is_main = _thread_cache.THREAD_CACHE, threading.current_thread() is threading.main_thread()
            if is_main:
                _thread_cache.THREAD_CACHE = _thread_cache.ThreadCache()
            try:
                yield
            finally:
                if is_main:
                    _thread_cache.THREAD_CACHE = shared
                assert _LIBC.setns(home.fileno(), _CLONE_NEWNET) == 0

    def connect(self, address: str, port: int, *, user_id: int = 0) -> socket.socket:
        """A TCP connection as a process of this user has it."""
        sock = self._socket(address, user_id)
        try:
            sock.connect((address, port))
        except OSError:
            sock.close()
            raise
        return sock

    def listen(self, address: str, port: int, *, user_id: int = 0) -> socket.socket:
        """A listening socket as a process of this user has it."""
        sock = self._socket(address, user_id)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.bind((address, port))
        sock.listen()
        return sock

    def _socket(self, address: str, user_id: int) -> socket.socket:
        with self.entered():
            _LIBC.setfsuid(user_id)  # of this thread alone; the kernel notes it as the new socket's owner
            try:
                sock = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET)
            finally:
                _LIBC.setfsuid(0)
        sock.settimeout(TIMEOUT_S)
        return sock


def ip(*commands: str) -> None:
    """Changes addresses, links and routes of the host that this thread is on."""
    subprocess.run(["ip", "-batch", "-"], input="\n".join(commands), text=True, check=True, timeout=10)


def _move_to_user_namespace(host: Host) -> None:
    command = "unshare", "--user", "--net", "sh", "-c", "echo; read _"
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        holder.stdout.readline()
        for name in ("uid_map", "gid_map"):
            with open(f"/proc/{holder.pid}/{name}", "w") as ids:
                ids.write("0 0 65536")
        ip(f"netns del {host.namespace}", f"netns attach {host.namespace} {holder.pid}")


@contextmanager
def hosts(count: int, *, in_user_namespaces: bool = False) -> Iterator[list[Host]]:
    """So many hosts on one link, which is where all their traffic goes."""
    switch = Host(0)
    made = [Host(number + 1, switch) for number in range(count)]
    try:
        ip(*(f"netns add {host.namespace}" for host in (switch, *made)))
        for host in made if in_user_namespaces else ():
            _move_to_user_namespace(host)
        with switch.entered():
            ip("link add hub type bridge", "link set hub up")
            for number, host in enumerate(made):
                ip(
                    f"link add port{number} type veth peer name eth0 netns {host.namespace}",
                    f"link set port{number} master hub up",
                )
        for host in made:
            with host.entered():
                ip(
                    "link set lo up",
                    "link set eth0 up",
                    f"address add {host.address}/24 dev eth0",
                    f"address add {host.address_v6}/64 dev eth0 nodad",
                    "route add default dev eth0",
                )
        yield made
    finally:
        for host in (switch, *made):
            subprocess.run(["ip", "netns", "del", host.namespace], capture_output=True, timeout=10)
