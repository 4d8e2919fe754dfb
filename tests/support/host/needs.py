"""What tests need of the host. Where it is missing they are skipped, but never in CI (see `conftest`).

A permission is tested by using it, because root in a container lacks many, and a shallow clone also has a `.git`.
"""

import os
import shutil
import socket
import subprocess
from functools import cache
from pathlib import Path

import pytest

from tests.support.host.deadlines import DEADLINE_S
from tests.support.host.socket_activity import NETLINK_SOCK_DIAG

_ROOT = Path(__file__).parents[3]
_FIRST_RELEASE = "0fa52ef"  # an ancestor of all others


@cache
def _failure(script: str) -> str:
    """Run a shell script. Return its error message, or "" if it succeeds."""
    done = subprocess.run(["/bin/sh", "-ec", script], cwd=_ROOT, capture_output=True, text=True, timeout=DEADLINE_S)
    return (done.stderr.strip().partition("\n")[0] or f"`{script}` failed") if done.returncode else ""


def needs(*programs: str, as_root: bool = False) -> pytest.MarkDecorator:
    """Skip without these programs. `as_root` also requires namespaces and other users, and `ip` and `nft` to work."""
    if missing := [program for program in programs if shutil.which(program) is None]:
        return pytest.mark.skip(reason=f"needs {', '.join(missing)} (see .ci/install)")
    steps = ["mount -t tmpfs tmpfs /run", "chown 1:1 /run"]
    steps += ["ip link add type veth", "ip link add type bridge"] * ("ip" in programs)
    steps += ["nft add table inet test"] * ("nft" in programs)
    error = as_root and _failure(f"unshare --net --pid --fork --mount-proc sh -ec '{'; '.join(steps)}'")
    return pytest.mark.skipif(bool(error), reason=f"needs root, with the permission to create namespaces: {error}")


def needs_success(script: str, subject: str) -> pytest.MarkDecorator:
    """Skip unless a shell script succeeds in the checkout."""
    error = _failure(script)
    return pytest.mark.skipif(bool(error), reason=f"needs {subject}: {error}")


def _needs_socket(subject: str, address: tuple, family: int, protocol: int = 0) -> pytest.MarkDecorator:
    try:
        with socket.socket(family, socket.SOCK_DGRAM, protocol) as sock:
            sock.bind(address)
    except OSError as error:
        return pytest.mark.skip(reason=f"needs {subject}: {error}")
    return pytest.mark.skipif(False, reason="")


needs_ipv6 = _needs_socket("IPv6", ("::1", 0), socket.AF_INET6)
needs_sock_diag = _needs_socket("the kernel's sock_diag", (0, 0), socket.AF_NETLINK, NETLINK_SOCK_DIAG)
needs_history = needs_success(f"test -e .git; git cat-file -t {_FIRST_RELEASE}", "the whole git history")
needs_packages = pytest.mark.skipif(
    not os.environ.get("MESH_PACKAGES"), reason="needs the packages, which the suite's job in `.ci/run` builds"
)
