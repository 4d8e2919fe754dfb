"""The parts that can be missing, and the ordinary actions. The twin test crosses each part with each action."""

from collections.abc import Callable, Sequence

import msgspec

from tests.packages.machines import DATA_DISK, Machine
from tests.packages.twin.comparison import LATER_S_MAX
from tests.packages.twin.deployment import DAY_S, Deployment
from tests.packages.twin.stack import APPS, CLIENT, SERVER, App
from tests.packages.workload_hosts import write, write_unit
from tests.support import crashes

# At boot, an application starts only after the agent and a worker, which compete with Docker for the CPU.
REBOOT_LATER_S_MAX = 15.0


class Part(msgspec.Struct, frozen=True, kw_only=True):
    """Something that a host can lose. The loss lasts through reboots and upgrades."""

    host: str
    set_missing: Callable[[Machine, bool], None]
    actions_host: str = CLIENT
    isolates_host: bool = False  # calls between this host and others fail without Mesh too
    is_needed: bool = False  # Mesh may wait for this part, so it returns during the next action


def _link(host: Machine, is_missing: bool) -> None:
    host.network.set_link(is_connected=not is_missing)


def _power(host: Machine, is_missing: bool) -> None:
    host.power_off() if is_missing else host.power_on()


def _address(host: Machine, is_missing: bool) -> None:
    if is_missing:
        host.require(f"ip address delete {host.address}/24 dev eth0")
    else:
        host.require(f"ip address add {host.address}/24 dev eth0 && ip route replace default dev eth0")


def _process(unit: str) -> Callable[[Machine, bool], None]:
    def set_missing(host: Machine, is_missing: bool) -> None:
        folder = f"/etc/systemd/system/{unit}.service.d"
        if is_missing:
            host.require(f"mkdir -p {folder} && touch {folder}/missing")
            write(host, f"{folder}/missing.conf", f"[Unit]\nConditionPathExists=!{folder}/missing")
            host.require(f"systemctl daemon-reload && systemctl stop {unit}")
        else:
            host.require(f"rm {folder}/missing && systemctl start {unit}")  # it has returned once it is ready

    return set_missing


def _disk_space(host: Machine, is_missing: bool) -> None:
    """Fill the disk of Mesh's data directories like a runaway log, which also takes the space that Mesh frees."""
    if is_missing:
        if host.name == SERVER:  # it stops once its reserved space is used up, or a snapshot is due
            crashes.allow("status=1/FAILURE", source=f"{SERVER} mesh.service")
        fill = f"cat /dev/zero >>{DATA_DISK}/log 2>/dev/null"
        write_unit(host, "runaway", f"ExecStart=sh -c 'while sleep 1; do {fill}; done'")
        host.require(
            f"fallocate -l 1G {DATA_DISK}/bulk; {fill}; sync -f {DATA_DISK}; {fill}; systemctl enable --now runaway"
        )
        assert host.require(f"df --output=pcent {DATA_DISK}").endswith("100%")
    else:
        host.require(f"systemctl disable --now runaway && rm {DATA_DISK}/{{bulk,log}}")


PARTS = {
    "server_link": Part(host=SERVER, set_missing=_link, isolates_host=True),
    "server_agent": Part(host=SERVER, set_missing=_process("mesh")),
    "server_disk": Part(host=SERVER, set_missing=_disk_space, actions_host=SERVER),
    "client_agent": Part(host=CLIENT, set_missing=_process("mesh"), is_needed=True),
    "root_process": Part(host=CLIENT, set_missing=_process("mesh-workloads"), is_needed=True),
    "client_address": Part(host=CLIENT, set_missing=_address, isolates_host=True),
    "client_disk": Part(host=CLIENT, set_missing=_disk_space),
}
# For the clients, this equals `server_link`. It takes longer, so only the long outages use it.
SERVER_POWER = Part(host=SERVER, set_missing=_power, isolates_host=True)


class Action(msgspec.Struct, frozen=True, kw_only=True):
    """An event on a whole host, or else the commands for each side's containers and units."""

    on_host: Callable[[Deployment, Machine], None] | None = None
    on_containers: str = ""
    on_units: str = ""
    watch_s: float = 2.0  # how long all routes must work afterwards
    later_s_max: float = LATER_S_MAX

    def commands(self, side: str, apps: Sequence[str], known: dict[str, App] = APPS) -> list[str]:
        containers = [name for name in apps if known[name].container]
        units = [f"{side}-{name}" for name in apps if name not in containers]
        templates = ((f"cd {side} && {self.on_containers}", containers), (self.on_units, units))
        return [
            template.replace("NAMES", " ".join(names)) for template, names in templates if names and not self.on_host
        ]


def _reboot(_: Deployment, host: Machine) -> None:
    host.power_off(is_clean=True)
    host.power_on()


def _upgrade(_: Deployment, host: Machine) -> None:
    """Install the package under test, or its successor if it is installed. Either replaces the workers."""
    is_current = host.run("test -e /packages/mesh_$(cat /usr/lib/mesh/current/VERSION)_*.deb")[0] == 0
    host.require(f"dpkg --install /packages/{'next/' * is_current}mesh_*.deb")


def time_passes(seconds: int) -> Action:
    return Action(on_host=lambda deployed, _: deployed.pass_time(seconds), watch_s=10)


ACTIONS = {
    "crash": Action(
        on_containers="kill -9 $(docker inspect -f '{{.State.Pid}}' $(docker compose ps -q NAMES) | grep -vx 0)",
        on_units="systemctl kill --kill-whom=main --signal=KILL NAMES",
    ),
    "restart": Action(on_containers="docker compose restart NAMES", on_units="systemctl restart NAMES"),
    "redeploy": Action(
        on_containers="docker compose up -d --force-recreate NAMES",
        on_units="systemctl stop NAMES && systemctl daemon-reload && systemctl start NAMES",
    ),
    "reboot": Action(on_host=_reboot, later_s_max=REBOOT_LATER_S_MAX),
    "upgrade": Action(on_host=_upgrade, watch_s=4),
    "days": time_passes(4 * DAY_S),  # more than the three after which gossip forgets a member
}
