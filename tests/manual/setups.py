"""The starting points of the manual's examples, by the name in a page's `setup` comment."""

import json
import sys
from base64 import b64encode
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from agent.upgrade.change import RELEASE
from mesh.agent_levels import PREVIOUS
from tests.manual.hosts import Shell, shells
from tests.manual.pages import DEFAULT_HOST, ROOT, Command, File
from tests.migrate.consul import CONSUL, CONSUL_TOKEN
from tests.support.credentials import oidc_provider
from tests.support.host.needs import needs
from tests.tools.record_release import RELEASES, checkout

SERVERS = ("server1", "server2", "server3")
AGENTS = (*SERVERS, "client1")
GOSSIP_KEY = b64encode(b"gossip key of the manual's hosts").decode()

needs_wireguard = needs("wg-quick", "wireguard-go")  # the second runs where the kernel has no WireGuard


@contextmanager
def empty(folder: Path) -> Iterator[dict[str, Shell]]:
    """One host on which Mesh is installed and nothing runs."""
    with shells([DEFAULT_HOST], folder) as started:
        yield started


@contextmanager
def sample(folder: Path) -> Iterator[dict[str, Shell]]:
    """One host that runs examples/traffic/run.sh, which uses `mesh init` and `mesh service add`."""
    with installed(folder, [DEFAULT_HOST]) as started:
        start_sample(started[DEFAULT_HOST])
        yield started


@contextmanager
def sample_with_provider(folder: Path) -> Iterator[dict[str, Shell]]:
    """The same host with an OpenID Connect provider at http://127.0.0.1:5556, and a browser that logs in there."""
    with sample(folder) as started:
        callbacks = "http://127.0.0.1:8080/oauth2/callback", "http://localhost:8550/oidc/callback"
        registration = oidc_provider.client(*callbacks, client_secret="from-the-provider")
        settings = oidc_provider.OidcProvider(
            folder, (registration,), False, {"issuer": "http://127.0.0.1:5556", "address": "127.0.0.1"}
        ).settings
        shell, script = started[DEFAULT_HOST], Path(oidc_provider.__file__).with_suffix(".cjs")
        shell.save(File(shell.name, "provider.json", json.dumps(settings)))
        shell.require(f"NODE_PATH={oidc_provider.MODULES} node {script} provider.json >provider.log 2>&1 &")
        shell.save(File(shell.name, "browser", oidc_provider.BROWSER))
        shell.require("chmod +x browser && export BROWSER=~/browser LOGIN=ann")
        yield started


@contextmanager
def installed(folder: Path, names: Sequence[str] = (*AGENTS, "new")) -> Iterator[dict[str, Shell]]:
    """Hosts with the commands of tools.py: by default server1 to server3, client1 and new (10.78.0.1 to .5)."""
    with shells(names, folder) as started:
        for tool in ("systemctl", "journalctl", "scp"):
            _script(folder / "bin" / tool, f'exec {sys.executable} -I {ROOT}/tests/manual/tools.py {tool} "$@"')
        for shell in started.values():
            shell.require(f"PATH={folder}/bin:$PATH; mkdir /etc/mesh.d; echo mesh:x:10001: >>/etc/group")
            shell.make_private("/run")
            shell.require("mkdir -p /run/systemd/system")
        yield started


@contextmanager
def unprivileged(folder: Path) -> Iterator[dict[str, Shell]]:
    """server1 to server3, host1, host2 and new (10.78.0.1 to .6), with `scp`, but without root or systemd."""
    with shells((*SERVERS, "host1", "host2", "new"), folder) as started:
        _script(folder / "bin/scp", f'exec {sys.executable} -I {ROOT}/tests/manual/tools.py scp "$@"')
        for shell in started.values():
            shell.require(f"export PATH={folder}/bin:$PATH")
            shell.drop_root()
        yield started


@contextmanager
def joined(folder: Path) -> Iterator[dict[str, Shell]]:
    """server1 after `mesh init`, and host1 and host2 after `mesh join`."""
    with installed(folder, ("server1", "host1", "host2")) as started:
        command = started["server1"].require("mesh init").splitlines()[-1]
        for name in ("host1", "host2"):
            started[name].require(command)
        yield started


@contextmanager
def cluster(folder: Path) -> Iterator[dict[str, Shell]]:
    """The cluster of the installation guide."""
    with installed(folder) as started:
        first = started["server1"]
        as_server, as_client = (line for line in first.require("mesh init").splitlines() if "mesh join " in line)
        for name in AGENTS[1:]:
            started[name].require(as_server if name in SERVERS else as_client)
        first.follow(Command(first.name, "mesh operator autopilot state", expected=["Failure Tolerance: 1"]))
        yield started


@contextmanager
def federated(folder: Path) -> Iterator[dict[str, Shell]]:
    """`east` in dc1 after `mesh init`, and `west` in dc2, after `mesh init -primary`."""
    with installed(folder, ("east", "west")) as started:
        east, west = started.values()
        east.require("mesh init")
        west.require(east.require("mesh join-token create -secondary dc2 -command"))
        yield started


@contextmanager
def behind_nat(folder: Path) -> Iterator[dict[str, Shell]]:
    """`hub`, which has no route to `home` or `office`. Each of those reaches it through a NAT router of its own."""
    with installed(folder, ("hub", "home", "office", "home-router", "office-router")) as started:
        for shell in started.values():
            shell.require("ip route delete default && sysctl net.ipv4.conf.{all,eth0}.send_redirects=0")
        for name, network in (("home", "192.168.1"), ("office", "192.168.2")):
            rule = f"type nat hook postrouting priority srcnat; ip saddr {network}.0/24 masquerade random;"
            started[f"{name}-router"].require(
                f"ip address add {network}.1/24 dev eth0 && sysctl net.ipv4.ip_forward=1 && "
                f"nft 'add table nat; add chain nat outbound {{ {rule} }}'"
            )
            started[name].require(
                f"ip address flush dev eth0 && ip address add {network}.2/24 dev eth0 && "
                f"ip route add default via {network}.1"
            )
        yield started


@contextmanager
def released(folder: Path) -> Iterator[dict[str, Shell]]:
    """A secured cluster of the previous release, with two instances of `api`. Each release has a folder in /opt."""
    command = Path(sys.executable).with_name("mesh")
    for version, sources in ((PREVIOUS.name, checkout(RELEASES[-1])), (RELEASE, ROOT)):
        _script(folder / f"opt/mesh-{version}/bin/mesh", f'PYTHONPATH={sources} exec {command} "$@"')
    with installed(folder) as started:
        for shell in started.values():
            shell.make_private("/opt")
            shell.require(f"cp -r {folder}/opt/* /opt && ln -sT mesh-{PREVIOUS.name} /opt/mesh")
            shell.require("PATH=/opt/mesh/bin:$PATH")
        _start_cluster(
            started,
            "mesh secure >management.token && mesh acl mode -token-file=management.token -default-policy=deny deny",
        )
        for port in (8081, 8082):
            started["client1"].require(f"mesh service add api -port {port} -id api-{port}")
        yield started


@contextmanager
def nomad(folder: Path) -> Iterator[dict[str, Shell]]:
    """One host on which Nomad can create network namespaces, and leaves nothing on the machine, not even a cgroup."""
    with empty(folder) as started:
        shell = started[DEFAULT_HOST]
        shell.require("mount -t tmpfs tmpfs /run && mount --make-rshared /run && umount --recursive /sys/fs/cgroup")
        shell.make_private("/usr/local/bin")
        yield started


@contextmanager
def consul(folder: Path) -> Iterator[dict[str, Shell]]:
    """A Consul cluster with ACLs: consul1 is its server, and host1 runs `api` with a sidecar. Nothing runs on mesh1."""
    with installed(folder, ("consul1", "mesh1", "host1")) as started:
        server, host = started["consul1"], started["host1"]
        (folder / "bin/consul").symlink_to(CONSUL)
        for shell in started.values():
            shell.require(f"echo {CONSUL_TOKEN} | tee consul.token >agent.token")
        acl = {"enabled": True, "default_policy": "deny", "tokens": {"master": CONSUL_TOKEN, "agent": CONSUL_TOKEN}}
        settings = {"acl": acl, "primary_datacenter": "dc1", "connect": {"enabled": True}, "encrypt": GOSSIP_KEY}
        settings |= {"disable_update_check": True, "data_dir": "/var/lib/consul", "performance": {"raft_multiplier": 1}}
        for shell in (server, host):
            shell.save(File(shell.name, "/etc/consul.d/agent.json", json.dumps(settings)))
        agent = "consul agent -config-dir=/etc/consul.d >consul.log 2>&1"
        server.require(f"export CONSUL_HTTP_TOKEN={CONSUL_TOKEN}; {agent} -server -bootstrap -client=0.0.0.0 &")
        server.follow(Command(server.name, "consul kv put api/color blue"))
        rules = 'service_prefix "api" { policy = "write" } key_prefix "api/" { policy = "read" }'
        server.require(f"consul acl policy create -name=api -rules='{rules}'")
        token = server.require("consul acl token create -policy-name=api | awk '/SecretID/ {print $2}'").strip()
        service = {"name": "api", "port": 8080, "token": token, "connect": {"sidecar_service": {}}}
        host.save(File(host.name, "/etc/consul.d/api.json", json.dumps({"service": service})))
        host.require(f"echo {token} >api.token; {agent} -join={server.address} &")
        host.follow(Command(host.name, "consul catalog services -token-file=api.token", expected=["api-sidecar-proxy"]))
        host.require(
            "consul connect proxy -sidecar-for=api -token-file=api.token >sidecar.log 2>&1 & echo $! >sidecar.pid"
        )
        server.follow(Command(server.name, "curl -sf localhost:8500/v1/connect/ca/roots | grep -q BEGIN"))
        yield started


def start_sample(shell: Shell) -> None:
    """Start the sample application as the shell's latest job, and wait until it is ready."""
    shell.require("log=$(mktemp); examples/traffic/run.sh >$log 2>&1 &")
    log = shell.require("until grep -q ^Ready $log || ! kill -0 $!; do sleep 0.2; done; cat $log")
    assert "Ready." in log, log


def _script(path: Path, command: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{command}\n")
    path.chmod(0o755)


def _start_cluster(started: dict[str, Shell], secure: str) -> None:
    """Start agents from hand-written files, run `secure`, and export the management token on every host."""
    addresses = [started[name].address for name in SERVERS]
    for name in AGENTS:
        file = "server.json" if name in SERVERS else "client.json"
        settings = {"datacenter": "dc1", "data_dir": "/var/lib/mesh", "retry_join": addresses}
        settings["default_intention_policy"] = "deny"
        settings |= {"server": True, "bootstrap_expect": 3} if name in SERVERS else {"leave_on_terminate": False}
        started[name].save(File(name, f"/etc/mesh.d/{file}", json.dumps(settings)))
        started[name].save(File(name, "/etc/mesh.d/encrypt.json", json.dumps({"encrypt": GOSSIP_KEY})))
        started[name].require("systemctl start --no-block mesh")
    first = started["server1"]
    first.follow(Command(first.name, "mesh tls status | grep -c ' certified '", expected=[str(len(AGENTS))]))
    first.require(secure)
    token = (first.home / "management.token").read_text().strip()
    for shell in started.values():
        shell.require(f"export CONSUL_HTTP_TOKEN={token}")
    anonymous = "curl -s -o /dev/null -w '%{http_code}' localhost:8500/v1/agent/self"
    for name in AGENTS:  # each agent learns the ACL mode a moment later
        started[name].follow(Command(name, anonymous, expected=["403"]))


SETUPS = {
    one.__name__: one
    for one in (
        empty,
        sample,
        sample_with_provider,
        installed,
        unprivileged,
        joined,
        cluster,
        federated,
        behind_nat,
        released,
        nomad,
        consul,
    )
}
