"""Addresses and ports of this host that no other test has, however many of them run at once."""

import itertools
import random
import socket
import threading

# Below those that the kernel hands out by itself, from 32768 on: one of these may go to anybody once it is closed.
_PORTS = range(24576, 32768)
_BLOCK_PORTS = 64
_HOSTS = [f"{third}.{fourth}" for third in range(1, 255) for fourth in range(1, 255)]
_LOCK = threading.Lock()


def loopback_address():
    """An address of 127.0.0.0/8 that nobody else on this machine uses: whole port ranges without a collision."""
    with _LOCK:
        return next(_own_addresses)


def free_ports(count):
    """Ports of 127.0.0.1, for TCP and UDP, on which nobody will listen but by the caller's doing."""
    ports = list(itertools.islice(_own_ports, count))
    assert len(ports) == count, f"no port is left of {_PORTS}: do other runs of the tests still hold theirs?"
    return ports


def _claim(block):
    """Whether the block is this process's from now until it ends: the kernel gives a socket's name to one only."""
    with socket.socket(socket.AF_UNIX) as claim:
        try:
            claim.bind(f"\0mesh-test-ports-{block}")
        except OSError:
            return False
        claim.detach()
    return True


def _is_free(port):
    for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
        with socket.socket(type=kind) as probe:
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                return False
    return True


def _shuffled(values):
    """A process that a killed run left behind then rarely has an address of this run."""
    return random.SystemRandom().sample(values, len(values))


_own_addresses = (
    f"127.{block}.{host}" for block in filter(_claim, _shuffled(range(1, 255))) for host in _shuffled(_HOSTS)
)
_own_ports = (
    port
    for block in filter(_claim, _PORTS[::_BLOCK_PORTS])
    for port in filter(_is_free, range(block, block + _BLOCK_PORTS))
)
