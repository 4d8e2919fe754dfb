"""DNS queries a second over UDP, of an agent with ten instances of a service, and of dnsmasq when it is installed.

The generator shares the machine, so what counts is a server's own processor time: what one core could answer.
"""

import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from benchmarks.consul import serving, single_servers
from tests.support.agents.processes import cpu_seconds
from tests.support.host.loopback import free_ports

SECONDS = 3
WINDOW = 32  # questions under way at a time
INSTANCES = 10
SERVICE = "web.service.consul"
A, SRV = 1, 33
_HEADER = bytes.fromhex("01000001000000000000")  # recursion desired, one question


def question(number: int, name: str, kind: int) -> bytes:
    """A query message."""
    labels = b"".join(bytes((len(label),)) + label.encode() for label in name.split("."))
    return number.to_bytes(2, "big") + _HEADER + labels + b"\0" + kind.to_bytes(2, "big") + b"\0\1"


def measure(label: str, pid: int, address: tuple[str, int], name: str, kind: int) -> float:
    """Keeps WINDOW questions under way, prints what came of it, and returns the rate of one core."""
    questions = [question(number, name, kind) for number in range(1024)]
    answered = lost = 0
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
        udp.connect(address)
        udp.settimeout(1)
        begin, used = time.monotonic(), cpu_seconds(pid)
        for message in questions[:WINDOW]:
            udp.send(message)
        while time.monotonic() - begin < SECONDS:
            try:
                response = udp.recv(65535)
            except TimeoutError:
                lost += WINDOW
                for message in questions[:WINDOW]:
                    udp.send(message)
                continue
            assert response[3] & 15 == 0 < response[7], f"{name}: not answered"
            answered += 1
            udp.send(questions[answered % 1024])
        elapsed, used = time.monotonic() - begin, cpu_seconds(pid) - used
    print(f"{label:24}{answered / elapsed:12.0f}{answered / used:16.0f}{lost:8}")
    return answered / used


@contextmanager
def dnsmasq(folder: Path) -> Iterator[tuple[int, tuple[str, int]]]:
    """A dnsmasq with the same instances: its process and its address."""
    (port,) = free_ports(1)
    hosts = folder / "hosts"
    hosts.write_text("".join(f"10.0.0.{number} {SERVICE}\n" for number in range(1, INSTANCES + 1)))
    command = ["dnsmasq", "--keep-in-foreground", "--conf-file=/dev/null", "--pid-file", "--no-resolv", "--no-hosts"]
    command += [f"--addn-hosts={hosts}", f"--port={port}", "--listen-address=127.0.0.1", "--bind-interfaces"]
    with subprocess.Popen([*command, "--user=root"], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
                udp.settimeout(0.1)
                udp.connect(("127.0.0.1", port))
                for _ in range(100):
                    with suppress(OSError):
                        udp.send(question(1, SERVICE, A))
                        udp.recv(512)
                        break
                    time.sleep(0.05)
            yield process.pid, ("127.0.0.1", port)
        finally:
            process.terminate()


def main() -> None:
    """Prints the table, and the agent's rate for the service's addresses beside the goal of 8,000."""
    print(f"DNS over UDP, {INSTANCES} instances, {WINDOW} questions at a time")
    print(f"{'':24}{'queries/s':>12}{'of one core':>16}{'lost':>8}")
    rates = {}
    with tempfile.TemporaryDirectory(prefix="mesh-bench-") as name:
        folder = Path(name)
        agents = single_servers(folder, "-dns-port=8600")
        with serving(agents):
            for agent in agents.values():
                for number in range(1, INSTANCES + 1):
                    node = {"Node": f"host{number}", "Address": f"10.0.0.{number}"}
                    agent.put("/v1/catalog/register", node | {"Service": {"Service": "web", "Port": 80}})
            for label, question_name, kind in (
                ("A", SERVICE, A),
                ("SRV", SERVICE, SRV),
                ("A of a node", "host1.node.consul", A),
            ):
                for peer, agent in agents.items():
                    address = (agent.address, 8600)
                    rates[peer, label] = measure(f"{peer}, {label}", agent.running.pid, address, question_name, kind)
        if shutil.which("dnsmasq"):
            with dnsmasq(folder) as (pid, address):
                measure("dnsmasq, A", pid, address, SERVICE, A)
    print(f"addresses of a service: {rates['Mesh', 'A'] / 8000:.2f} of the goal, 8,000/s on one core")


if __name__ == "__main__":
    main()
