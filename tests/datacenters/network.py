"""Sites in network namespaces. Each has a LAN, and a router whose nftables firewall separates it from the WAN.

    host -- LAN bridge -- router -- WAN bridge -- router -- LAN bridge -- host

The bridges are in one more namespace, which has an address on every LAN and forwards nothing. Tests run there, so they
reach every host without a firewall or a delay. Needs root, iproute2 and nftables.
"""

import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.support.agents.processes import wait_until
from tests.support.host.namespaces import Host, ip

GATEWAY_PORT = 8443

_FIREWALL = f"""
table ip site {{
    set gateways {{ type ipv4_addr; }}
    set dialers {{ type ipv4_addr; }}
    set servers {{ type ipv4_addr; }}
    chain cut {{ }}
    chain forward {{
        type filter hook forward priority 0; policy drop;
        jump cut
        ct state established,related accept
        ip daddr @gateways tcp dport {GATEWAY_PORT} accept
        ip saddr @dialers tcp dport {GATEWAY_PORT} accept
        ip daddr @servers meta l4proto {{ tcp, udp }} th dport {{ 8300, 8302 }} accept
        ip saddr @servers meta l4proto {{ tcp, udp }} th dport {{ 8300, 8302 }} accept
    }}
}}
"""


def _set_forwarding(*, is_on: bool) -> None:
    Path("/proc/sys/net/ipv4/ip_forward").write_text(str(int(is_on)))  # of this thread's namespace


def _add_namespace(stack: ExitStack, address: str = "") -> Host:
    host = Host(0)
    host.address = address
    ip(f"netns add {host.namespace}")
    stack.callback(ip, f"netns del {host.namespace}")
    with host.entered():
        ip("link set lo up")
    return host


class Lan:
    """The network 10.NUMBER.0.0/24 of one site. Its firewall drops everything until `allow` is called."""

    def __init__(self, stack: ExitStack, number: int) -> None:
        self._stack = stack
        self._number = number
        self.prefix = f"10.{number}.0."
        self._count = 0
        self._bridge, self._uplink = f"lan{number}", f"uplink{number}"
        self._router = _add_namespace(stack, f"{self.prefix}254")
        ip(
            f"link add {self._bridge} up type bridge",
            f"address add {self.prefix}253/24 dev {self._bridge}",
            f"link add {self._uplink} up master wan type veth peer name wan netns {self._router.namespace}",
        )
        self._plug(self._router)
        with self._router.entered():
            ip("link set wan up", f"address add 192.0.2.{number}/24 dev wan")
            ip(*(f"route add 10.{other}.0.0/24 via 192.0.2.{other}" for other in range(1, 9) if other != number))
            _set_forwarding(is_on=True)
        self._nft(_FIREWALL)

    def _plug(self, host: Host) -> None:
        port = f"port{self._number}-{host.address.rpartition('.')[2]}"
        ip(f"link add {port} up master {self._bridge} type veth peer name eth0 netns {host.namespace}")
        with host.entered():
            ip("link set eth0 up", f"address add {host.address}/24 dev eth0")

    def _nft(self, rules: str) -> None:
        with self._router.entered():
            subprocess.run(["nft", "-f", "-"], input=rules, text=True, check=True, timeout=60)

    def _next_address(self) -> str:
        self._count += 1
        return f"{self.prefix}{self._count}"

    def add_host(self) -> Host:
        host = _add_namespace(self._stack, self._next_address())
        self._plug(host)
        with host.entered():
            ip(f"route add default via {self._router.address}")
        return host

    def add_address(self, host: Host) -> str:
        """Give a host one more address, and return it."""
        address = self._next_address()
        with host.entered():
            ip(f"address add {address}/32 dev eth0")
        return address

    def remove_address(self, host: Host, address: str) -> None:
        """Remove an address of `add_address`. Its connections get no reset."""
        with host.entered():
            ip(f"address del {address}/32 dev eth0")

    def allow(self, role: str, address: str) -> None:
        """Open the firewall for `gateways`, for `dialers` of remote gateways, or for the `servers` of a federation."""
        self._nft(f"add element ip site {role} {{ {address} }}")

    @contextmanager
    def cut(self) -> Iterator[None]:
        """Drop all packets between this site and the others, including those of open connections."""
        self._nft("add rule ip site cut drop")
        try:
            yield
        finally:
            self._nft("flush chain ip site cut")

    def received_bytes(self) -> int:
        """Return how many bytes have arrived from the WAN, including the headers of packets."""
        with self._router.entered():
            lines = Path("/proc/thread-self/net/dev").read_text().splitlines()
        return next(int(line.split()[1]) for line in lines if line.split()[0] == "wan:")

    def delay(self, round_trip_ms: int) -> None:
        """Delay this site's link to the WAN. VDE's wirefilter does that between two taps, so netem is not needed."""
        inner, outer, bridge = (f"{name}{self._number}" for name in ("inner", "outer", "delayed"))
        hub = Path(self._stack.enter_context(tempfile.TemporaryDirectory())) / "hub"
        ip(
            f"link add {bridge} up type bridge",
            *(f"tuntap add {tap} mode tap" for tap in (inner, outer)),
            f"link set {self._uplink} master {bridge}",
            f"link set {inner} master {bridge} up",
            f"link set {outer} master wan up",
        )
        self._start("vde_switch", "--hub", "--tap", inner, "--sock", str(hub))
        wait_until((hub / "ctl").exists)
        self._start("wirefilter", "-v", f"{hub}:tap://{outer}", "-d", str(round_trip_ms // 2))

    def _start(self, *command: str) -> None:
        """Start a program that runs while its standard input is open."""
        process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL)
        self._stack.enter_context(process)
        self._stack.callback(process.kill)


class Wan:
    """The network between the sites. `stack` ends what runs on it."""

    def __init__(self, stack: ExitStack) -> None:
        self.stack = stack
        self._count = 0

    def add_lan(self) -> Lan:
        self._count += 1
        return Lan(self.stack, self._count)


@contextmanager
def wide_area_network() -> Iterator[Wan]:
    """Create a WAN, and move this thread into the namespace of its bridges."""
    with ExitStack() as stack:
        stack.enter_context(_add_namespace(stack).entered())
        _set_forwarding(is_on=False)
        ip("link add wan up type bridge")
        yield Wan(stack)
