"""Servers with rules by address admit the same callers as without Mesh, although intentions allow everybody."""

import json
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.packages.machines import COMPOSE_ROOT, ROOT
from tests.packages.twin.deployment import IMAGE, concurrently
from tests.packages.workload_hosts import workload_hosts, write, write_unit
from tests.support.host.needs import needs_packages

pytestmark = needs_packages

PORTS = {"postgres": 6001, "mariadb": 6002, "redis": 6003, "sshd": 6004}
SSH_FILES = "sbin/sshd bin/ssh bin/ssh-keygen lib/openssh lib/*-linux-gnu/*.so*"
CONTAINER = {"image": "programs", "volumes": ["/usr:/usr:ro", "/srv:/srv:ro"], "stop_signal": "SIGKILL"}


def prepare(host):
    copy = f"tar -c {SSH_FILES} | tar -x --skip-old-files -C {host.path('/usr')}"
    subprocess.run(["bash", "-o", "pipefail", "-c", copy], cwd=ROOT / ".tools/twin-programs/usr", check=True)
    for name in ("server.sh", "logins.py"):
        shutil.copy(Path(__file__).with_name(name), host.path("/srv"))
    host.require("echo nameserver 127.0.0.1 >/etc/resolv.conf && mesh workloads enable")


@pytest.fixture(scope="module")
def hosts():
    with workload_hosts("server", "friend", "stranger", root=COMPOSE_ROOT) as (server, *others):
        concurrently(prepare, (server, *others))
        server.require("for user in sshd admin friend container; do useradd -p '*' -d / $user; done")
        server.require(f"{IMAGE} && ssh-keygen -t ed25519 -N '' -f /srv/key && mesh intention create '*' '*'")
        for host in others:
            shutil.copy(server.path("/srv/key"), host.path("/srv"))
        yield server, *others


def deploy(server, services, *, is_meshed):
    services = {"app": {"command": "sleep infinity"}} | services
    runtime = {"runtime": "mesh"} if is_meshed else {}
    services = {name: CONTAINER | runtime | settings for name, settings in services.items()}
    write(server, "compose.yaml", json.dumps({"name": "shop", "services": services}))
    server.require("docker compose down --remove-orphans && docker compose up -d")


def logins(hosts, name, name_in_container, *, is_meshed):
    """Return the logins of a command on each host, and of a container. The names have {} for the program."""

    def attempt(host, prefix, pattern):
        targets = " ".join(f"{program}:{pattern.format(program)}:{port}" for program, port in PORTS.items())
        return host.eventually(f"{prefix} python3 /srv/logins.py {targets}").splitlines()[-1]

    own = hosts[0].require("docker exec shop-app-1 hostname -i")
    output = attempt(hosts[0], "docker exec shop-app-1", name_in_container)
    found = {"container": output.replace("shop-app-1.shop_default", own).replace(own, "its own")}  # MariaDB resolves it
    found |= {host.name: attempt(host, f"mesh service run job-{host.name}" * is_meshed, name) for host in hosts}
    return {caller: json.loads(text) for caller, text in found.items()}


def expected(friend):
    denied, programs = {"redis default": "DENIED"}, ("postgres", "mariadb", "sshd")
    return {
        "container": denied | {f"{program} container": "its own" for program in programs},
        "friend": denied | {f"{program} friend": friend.address for program in programs},
        "server": denied,
        "stranger": denied,
    }


def command(program, friend):
    return f"sh /srv/server.sh {program} {PORTS[program]} {friend.address}"


@pytest.mark.parametrize("kind", ["plain", "automatic", "named"])
def test_containers_admit_the_same_callers(hosts, kind):
    (server, friend, _), is_meshed = hosts, kind != "plain"
    services = {
        program: {
            "command": command(program, friend),
            "ports": [] if is_meshed else [f"{port}:{port}"],
            "labels": {"mesh.port": str(port)} | ({"mesh.service": f"named-{program}"} if kind == "named" else {}),
        }
        for program, port in PORTS.items()
    }
    deploy(server, services, is_meshed=is_meshed)
    name = {"plain": server.address, "automatic": "shop-{}", "named": "named-{}"}[kind]
    assert logins(hosts, name, "{}", is_meshed=is_meshed) == expected(friend)


def test_units_admit_the_same_callers(hosts):
    server, friend, _ = hosts
    deploy(server, {}, is_meshed=False)
    try:
        for program in PORTS:
            write_unit(server, f"own-{program}", f"ExecStart={command(program, friend)}")
            server.require(f"systemctl start own-{program}")
        assert logins(hosts, server.address, server.address, is_meshed=False) == expected(friend)
        for program, port in PORTS.items():
            assert "appear" not in server.require(f"mesh service add own-{program} -port {port} -unit own-{program}")
        deploy(server, {}, is_meshed=True)
        assert logins(hosts, "own-{}", "own-{}", is_meshed=True) == expected(friend)
    finally:
        for program in PORTS:
            server.run(f"mesh service remove own-{program}; systemctl stop own-{program}")
