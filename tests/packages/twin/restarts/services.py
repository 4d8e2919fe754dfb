"""Four hosts whose services take 5 s to start. The server runs none, so it can be off.

OLD_CLIENT has the previous release.
"""

import shutil
import subprocess
import time
from pathlib import Path

from tests.packages.machines import ROOT, Machine
from tests.packages.twin.deployment import IMAGE, Deployment, concurrently
from tests.packages.twin.stack import APPS, CLIENT, FILES, MESH, OTHER_CLIENT, PLAIN, SIDES, SITE, App, compose_file
from tests.packages.workload_hosts import INSTALL, write, write_unit

OLD_CLIENT = "host4"
CADDY_PORT = 8080
STATE = "/srv/twin"
USUAL_START = "sleep 5"
PROGRAMS = f"{FILES}/twin/restarts"
CALLERS = {CLIENT: f"{MESH}-caller", OLD_CLIENT: f"{MESH}-old-caller"}
_ALLOWED = (*CALLERS.values(), f"{MESH}-site")
_START = f". {STATE}/start; exec"
_GUNICORN = f"gunicorn --chdir {PROGRAMS} programs:serve"
_CADDYFILE = "{{\nadmin off\n}}\n:{} {{\nreverse_proxy {} {{\nlb_try_duration 30s\n}}\n}}"
_POSTGRES = """cd /usr/lib/postgresql/*/bin; [ -d $$OWN ] || ./initdb -N $$OWN
echo host all all all trust >$$OWN/pg_hba.conf
{} ./postgres -F -D $$OWN -h '*' -k /tmp -c log_checkpoints=off -c log_connections=on"""


def container(name: str, host: str, port: int, protocol: str, script: str, **fields) -> App:
    own = f"{STATE}/${{COMPOSE_PROJECT_NAME}}-{name}"
    definition = {
        "command": ["sh", "-ec", script],
        "environment": {"OWN": own, "POSTS": f"{own}.posts"},
        "volumes": [f"{STATE}:{STATE}"],
        "labels": {"mesh.port": str(port), "mesh.allow": ",".join(_ALLOWED)},
    }
    return App(host=host, port=port, protocol=protocol, container=definition | fields)


def _postgres(name: str, port: int, start: str, **fields) -> App:
    script = f"{_POSTGRES.format(start)} -p {port}"
    return container(name, OTHER_CLIENT, port, "postgres", script, user="postgres", stop_signal="SIGINT", **fields)


_MARIADB = APPS["db"].container | {"labels": {"mesh.port": "3306", "mesh.allow": CALLERS[CLIENT]}}
_IS_READY = {"test": "/usr/lib/postgresql/*/bin/pg_isready -h 127.0.0.1", "interval": "10s", "retries": 5}
REDEPLOYED = {
    "gunicorn": container("gunicorn", CLIENT, 80, "http", f"{_START} {_GUNICORN} --bind :80"),
    "redis": container("redis", OTHER_CLIENT, 6379, "redis", f"{_START} redis-server --protected-mode no --save ''"),
    "postgres": _postgres("postgres", 5432, _START, healthcheck=_IS_READY),
    "unit": App(host=OTHER_CLIENT, port=9000),
}
IDLE = {
    "idle-mariadb": App(host=OTHER_CLIENT, port=3306, container=_MARIADB),
    "idle-postgres": _postgres("idle-postgres", 5433, "exec"),
    "idle-sshd": App(host=OTHER_CLIENT, port=2222),
}
SERVICES = REDEPLOYED | IDLE | {"site": App(host=CLIENT, port=9001)}
_READY_LINES = {"idle-mariadb": "port: 3306", "idle-postgres": "ready to accept", "idle-sshd": "Server listening"}


class Services(Deployment):
    """The hosts, and the length of each idle service's log at the time `idle_since_s`."""

    idle_since_s: float
    first_lines: dict[tuple[str, str], int]

    def url(self, side: str, name: str) -> str:
        """Return the address at which CLIENT calls a service."""
        app = SERVICES[name]
        if name == "site":
            return f"http://127.0.0.1:{app.probe_port(side)}"
        if side == PLAIN:
            return f"{app.protocol}://{self.hosts[app.host].address}:{app.host_port(side)}"
        return "https://127.0.0.1:443" if name == "gunicorn" else f"{app.protocol}://{side}-{name}:{app.port}"

    def host_of(self, name: str) -> Machine:
        return self.hosts[SERVICES[name].host]

    def log(self, side: str, name: str) -> list[str]:
        of_unit = f"journalctl --quiet --output=cat _SYSTEMD_UNIT={side}-{name}.service"
        command = f"docker logs {side}-{name}-1" if SERVICES[name].container else of_unit
        return self.host_of(name).require(command).splitlines()

    def set_start(self, script: str) -> None:
        """Set the shell commands with which the services of REDEPLOYED begin."""
        for name in (CLIENT, OTHER_CLIENT):
            write(self.hosts[name], f"{STATE}/start", script)

    def set_up(self, deb: Path | None = None) -> None:
        """Install the package under test, and `deb` on OLD_CLIENT. Start the services of both sides."""
        concurrently(lambda host: self._install(host, deb if host.name == OLD_CLIENT else None), self.hosts.values())
        self.server.require(f"mesh init -address {self.server.address}")
        concurrently(self._join, (CLIENT, OTHER_CLIENT, OLD_CLIENT))
        grants = [f"{MESH}-{name}={app.host}" for name, app in SERVICES.items()]
        grants += [f"{caller}={host}" for host, caller in CALLERS.items()]
        self.server.require(f"mesh service grant {' '.join(grants)}")
        self.set_start(USUAL_START)
        self.hosts[OTHER_CLIENT].require("useradd sshd && ssh-keygen -t ed25519 -N '' -f host_key")
        concurrently(self._start_apps, (self.hosts[CLIENT], self.hosts[OTHER_CLIENT]))
        client = self.hosts[CLIENT]
        write(client, "Caddyfile", _CADDYFILE.format(CADDY_PORT, self.url(PLAIN, "gunicorn")))
        client.require(
            "systemd-run --unit=caddy --setenv=HOME caddy run --config /root/Caddyfile"
            " && openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout shop.key -out shop.crt"
            f" -subj /CN={SITE} -addext subjectAltName=DNS:{SITE}"
            f" && mesh expose {MESH}-gunicorn -host {SITE} -cert shop.crt -key shop.key"
        )
        self.first_lines = {(side, name): self._lines_at_start(side, name) for side in SIDES for name in IDLE}
        self.idle_since_s = time.time()

    def _lines_at_start(self, side: str, name: str) -> int:
        self._wait_for(lambda: "" if _READY_LINES[name] in (log := str(self.log(side, name))) else log, name)
        return len(self.log(side, name))

    def _install(self, host: Machine, deb: Path | None) -> None:
        if deb:
            shutil.copy(deb, host.path("/root/mesh.deb"))
        host.require(f"echo nameserver 127.0.0.1 >/etc/resolv.conf && install -dm 1777 {STATE}")
        host.require("dpkg --install mesh.deb" if deb else INSTALL)
        files = {CLIENT: "bin/caddy", OTHER_CLIENT: "sbin/sshd bin/ssh-keygen lib/openssh lib/*-linux-gnu/*.so*"}
        if host.name in files:
            copy = f"tar -c {files[host.name]} | tar -x --skip-old-files -C {host.path('/usr')}"
            subprocess.run(["bash", "-o", "pipefail", "-c", copy], cwd=ROOT / ".tools/twin-programs/usr", check=True)

    def _start_apps(self, host: Machine) -> None:
        host.require(f"{IMAGE} && mkdir {MESH} {PLAIN}")
        for side in SIDES:
            write(host, f"{side}/compose.yaml", compose_file(side, host.name, SERVICES))
            host.require(f"cd {side} && {'mesh compose add && ' * (side == MESH)}docker compose up -d")
            for name, app in SERVICES.items():
                if app.host == host.name and not app.container:
                    self.add_unit(side, name)

    def add_unit(self, side: str, name: str) -> None:
        app, host, unit = SERVICES[name], self.host_of(name), f"{side}-{name}"
        gunicorn = f"{_GUNICORN} --bind :{app.host_port(side)}"
        cache = self.url(side, "redis")
        command = {
            "unit": f"sh -ec '{_START} {gunicorn}'",
            "site": f"{gunicorn} --bind 127.0.0.1:{app.probe_port(side)} --threads 8 --env CACHE={cache}",
            "idle-sshd": f"/usr/sbin/sshd -Def /dev/null -h /root/host_key -oLogLevel=VERBOSE -p {app.host_port(side)}",
        }[name]
        write_unit(host, unit, f"ExecStart={command}\nEnvironment=OWN={STATE}/{unit} POSTS={STATE}/{unit}.posts")
        if side == MESH:
            callers = " ".join(f"-callers {caller}" for caller in CALLERS.values())
            host.require(f"mesh service add {unit} -port {app.port} -unit {unit} -hosts-file=always {callers}")
        host.require(f"systemctl start {unit}")
