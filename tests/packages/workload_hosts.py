"""A cluster of hosts with container engines, firewalls and PostgreSQL. Needs `.ci/install workloads_root nfpm`.

The hosts install the deb in $MESH_PACKAGES. Without that variable, they install one that takes seconds to build: it has
the real units and scripts, and runs this checkout with Debian's Python. A restarted process then runs the edited code.

`python -m tests.packages.workload_hosts host1 host2` starts such a cluster, and prints how to enter each host.
"""

import compileall
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import sysconfig
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from pathlib import Path

from agent.upgrade.change import RELEASE
from tests.packages.machines import (
    DEPENDENCIES,
    PYTHON,
    ROOT,
    SOURCES,
    WORKLOADS_ROOT,
    Machine,
    lasting_folder,
    machines,
)
from tests.tools.record_release import RELEASES, checkout

INSTALL = "dpkg --install /packages/mesh_*.deb"  # also an upgrade, to the same version
PREVIOUS_RELEASE = RELEASES[-1]  # the only one from which a running agent upgrades
WITH_OPEN_PORTS = "89038bac"  # the last release that left the ports of processes, and the other ports of units, open
START_ACCEPTING = f"systemctl set-environment MESH_ACCEPT_UPGRADE={RELEASE} && systemctl start mesh"
# The files of any release open after this. The containers and units keep running, but the agent and its workers end.
INSTALL_STOPPED = f"""systemctl stop mesh && (systemctl kill mesh; true) &&
while pgrep --uid mesh >/dev/null; do sleep 0.2; done && {INSTALL} && {START_ACCEPTING}"""
RCLONE = "install /opt/sources/.tools/rclone/bin/rclone /usr/bin"
RECEIVER = "touch /srv/received && systemd-run python3 /opt/sources/tests/packages/receiver.py"  # at port 7000
# Debian's PostgreSQL listens only on loopback, where the callers of a unit have this address.
ADMIT_CALLERS = "echo host all all 192.0.0.171/32 scram-sha-256 | tee -a /etc/postgresql/*/main/pg_hba.conf"
PODMAN = "podman run --ulimit nofile=1024 --ulimit nproc=1024 --pids-limit 0"  # the hosts are containers too
# Without a CA at this address, the certificate stays pending.
LOCAL_ISSUER = """{apiVersion: cert-manager.io/v1, kind: ClusterIssuer, metadata: {name: letsencrypt},
spec: {acme: {server: "https://127.0.0.1:14000/dir"}}}"""
# Creates the image `busybox`, which also has nginx.
IMAGE = """mkdir -p image/{bin,tmp,etc,var/lib/nginx} && cp /bin/busybox /usr/sbin/nginx image/bin
chroot image /bin/busybox --install -s /bin && grep -E '^(root|nobody|nogroup):' /etc/passwd >image/etc/passwd
cp /etc/group image/etc && cp --parents $(ldd /usr/sbin/nginx | grep -o '/[^ ]*') image
tar -C image -cf image.tar . && docker import image.tar busybox"""
# The image is empty, and each container mounts the host's /usr.
BARE_IMAGE = """systemctl start docker && install -dm 1777 empty/tmp /srv/app
tar -c -C / bin sbin lib lib64 etc/passwd etc/group -C /root/empty tmp | docker import -c 'ENV PATH=/usr/bin' - bare"""
GRPC = ROOT / ".tools/compose-grpc"  # from `.ci/install compose_grpc`
STACK_IMAGES = "systemctl enable --now docker && /opt/sources/tests/packages/stacks/images.sh"
# The hosts have no registry. Like WordPress, this image responds with an error unless it reaches its database.
WORDPRESS = """echo '<?php
new mysqli(getenv("WORDPRESS_DB_HOST"), getenv("WORDPRESS_DB_USER"), getenv("WORDPRESS_DB_PASSWORD"), "wordpress");
' >index.php
docker create --name building debian true && docker cp index.php building:/tmp
docker commit --change 'CMD ["php", "-S", "0.0.0.0:80", "-t", "/tmp"]' building wordpress && docker rm building"""
# `serve PORT...` echoes datagrams, and `ADDRESS PORT` fails unless it gets an echo.
UDP = """
import select, socket, sys
sockets = {socket.socket(type=socket.SOCK_DGRAM): int(port) for port in sys.argv[2:]}
for sock, port in sockets.items():
    if sys.argv[1] != "serve":
        sock.settimeout(3), sock.connect((sys.argv[1], port)), sock.send(b"x"), sock.recv(1), sys.exit()
    sock.bind(("", port))
while True:
    for sock in select.select(sockets, [], [])[0]: sock.sendto(*sock.recvfrom(1))
"""


def write(host, path, text):
    host.require(f"printf '%s\\n' {shlex.quote(text)} >{path}")


def printed_after(output, heading):
    return re.search(rf"(?m)^{heading}.*\n((?:  .*\n?)+)", output)[1].splitlines()


def write_unit(host, name, settings):
    write(host, f"/etc/systemd/system/{name}.service", f"[Service]\n{settings}\n[Install]\nWantedBy=multi-user.target")
    host.require("systemctl daemon-reload")


def _build_from_sources(folder: Path, root: Path = ROOT, on_hosts: str = SOURCES[ROOT]) -> None:
    """Build a deb that runs the checkout `root`, which the hosts find at `on_hosts`."""
    tree = folder / "tree"
    site = tree / f"lib/python{sysconfig.get_python_version()}/site-packages"
    site.mkdir(parents=True)
    (site / "sources.pth").write_text(f"{on_hosts}\n{DEPENDENCIES}")
    (tree / "pyvenv.cfg").write_text(f"home = {PYTHON}/bin\n")
    (tree / "VERSION").write_text("0.0.0\n")
    (tree / "bin").mkdir()
    (tree / "bin/python3").symlink_to(f"{PYTHON}/bin/python3")
    shutil.copy(root / "packaging/files/mesh", tree / "bin")
    for source in root.glob("agent/**/runtime.c"):  # its folder differs between releases, and the first ones lack it
        subprocess.run(["gcc", "-Os", "-static", "-o", tree / "bin/mesh-runtime", source], check=True)
    for package in ("agent", "mesh"):  # the hosts cannot write bytecode
        compileall.compile_dir(root / package, quiet=1)
    environment = os.environ | {"PATH": f"{ROOT}/.tools/bin:{os.environ['PATH']}"}
    build = [sys.executable, root / "packaging/build_packages.py", "--format=deb", tree, folder]
    subprocess.run(build, env=environment, check=True)


@cache
def _deb_folder(commit: str = "") -> Path:
    """Return a folder with the deb that runs the sources of a release, or else this checkout."""
    folder = lasting_folder("mesh-packages-")
    if commit:
        _build_from_sources(folder, checkout(commit), "/opt/released")
    else:
        _build_from_sources(folder)
    return folder


def install_release(machine: Machine, commit: str) -> None:
    """Install a deb that runs a release's sources, with that release's scripts and units."""
    folder = Path(f"/proc/{machine.init_pid}/root/opt/released")
    shutil.rmtree(folder, ignore_errors=True)
    shutil.copytree(checkout(commit), folder, symlinks=True, ignore=shutil.ignore_patterns("docs", "tests"))
    shutil.copy(*_deb_folder(commit).glob("*.deb"), folder)
    machine.require("dpkg --install /opt/released/*.deb")


@contextmanager
def installed_hosts(
    *names: str, release: str = "", root: Path = WORKLOADS_ROOT, without_mesh: Sequence[str] = ()
) -> Iterator[Sequence[Machine]]:
    """Do as `workload_hosts`, but form no cluster."""
    packages = Path(os.environ.get("MESH_PACKAGES") or _deb_folder())
    with machines((*names, *without_mesh), packages, root, with_mesh=() if release else names) as started:
        if release:
            for name in names:
                install_release(started[name], release)
        yield tuple(started.values())


@contextmanager
def workload_hosts(
    *names: str,
    release: str = "",
    root: Path = WORKLOADS_ROOT,
    grant: str = "-services '*'",
    without_mesh: Sequence[str] = (),
) -> Iterator[Sequence[Machine]]:
    """Boot a host for each name. The first runs `mesh init`, and the others join it and may run every service.

    With the commit of a release, the hosts run that release until INSTALL or INSTALL_STOPPED upgrades them.
    The hosts `without_mesh` are on the same link, and come last.
    """
    with installed_hosts(*names, release=release, root=root, without_mesh=without_mesh) as started:
        server, *others = started[: len(names)]
        server.require("mesh init")
        for machine in others:
            output = server.require(f"mesh join-token create {grant}")
            machine.require("mesh join " + re.findall(r"mesh1\.\S+", output)[0])
        yield started


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    with workload_hosts(*sys.argv[1:]) as hosts:
        for one in hosts:
            print(f"{one.name} ({one.address}): {shlex.join(one.enter)} bash", flush=True)
        signal.pause()
