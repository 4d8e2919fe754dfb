"""Many small servers as units of one host, which restart together. A test counts the work, and a benchmark times it."""

import json
import time
from collections import Counter
from collections.abc import Sequence

from tests.packages.machines import Machine
from tests.packages.workload_hosts import write, write_unit

FIRST_PORT = 9000
# For each line of URLs, it calls each until that responds, and then reports the number of failed calls.
CALLER = """
import time, urllib.request
while True:
    failed = 0
    for url in open("/srv/urls").read().split():
        for _ in range(3000):
            try: urllib.request.urlopen(url, timeout=60).read(); break
            except OSError: failed += 1; time.sleep(0.02)
    open("/srv/failed", "w").write(str(failed))
"""
# At the start of root's process, this has it log its subprocesses and its requests to the agent.
_RECORDER = """
import logging, os, re, sys
def audit(event, arguments):
    if event == "subprocess.Popen": print("subprocess", os.path.basename(arguments[1][0]), file=file)
def log(_text, method, url, *_):
    print(method, re.sub("/workload/[^/]+", "/workload/ID", url.path), file=file)
if "workloads run" in " ".join(sys.orig_argv):
    file = open("/srv/work", "a", buffering=1)
    sys.addaudithook(audit)
    logging.getLogger("httpx").info = log
"""


class RestartingUnits:
    """The units `app0` and upwards. With Mesh, each may call the next, and the unit `caller` may call all."""

    def __init__(self, host: Machine, *, has_mesh: bool) -> None:
        self.host, self._has_mesh = host, has_mesh
        self.names: list[str] = []
        host.require("mkdir -p /srv/www && echo ok >/srv/www/index.html && mkfifo /srv/urls /srv/failed")
        write(host, "/srv/caller.py", CALLER)
        write_unit(host, "caller", "ExecStart=python3 /srv/caller.py")
        host.require("mesh service add caller -unit caller; " * has_mesh + "systemctl start caller")

    def grow(self, count: int) -> None:
        """Add units, and start them. All but the first get a copy of its drop-in, because a command takes seconds."""
        folder = self.host.path("/etc/systemd/system")
        for number in range(len(self.names), count):
            name, port = f"app{number}", FIRST_PORT + number
            server = f"[Service]\nExecStart=busybox httpd -f -p {port} -h /srv/www\n[Unit]\nStartLimitIntervalSec=0\n"
            (folder / f"{name}.service").write_text(server)
            self.names.append(name)
            if self._has_mesh and not number:
                self.host.require(f"mesh service add {name} -unit {name} -port {port}")
            elif self._has_mesh:
                first = (folder / "app0.service.d/mesh.conf").read_text()
                (folder / f"{name}.service.d").mkdir()
                text = first.replace("app0", name).replace(str(FIRST_PORT), str(port))
                (folder / f"{name}.service.d/mesh.conf").write_text(text)
        if self._has_mesh:
            self.allow([("caller", name) for name in self.names])
        self.host.require("systemctl daemon-reload" + " && systemctl restart mesh-workloads" * self._has_mesh)
        self.host.eventually(f"systemctl start {' '.join(self.names)}")
        self.call_all()

    def allow(self, pairs: Sequence[tuple[str, str]]) -> None:
        """Create an intention for each caller and callee."""
        put = "curl -fsS -X PUT --oauth2-bearer $(cat /etc/mesh.d/operator/token)"
        url = "'127.0.0.1:8500/v1/connect/intentions/exact?source={}&destination={}'"
        urls = " ".join(url.format(*pair) for pair in pairs)
        self.host.require(f"{put} -d '{json.dumps({'Action': 'allow'})}' {urls}")

    def allow_neighbours(self) -> None:
        if self._has_mesh:
            self.allow(list(zip(self.names, (*self.names[1:], self.names[0]), strict=True)))

    def call_all(self) -> int:
        """Wait until each unit has responded to a call, and return the number of calls that have failed."""
        ports = enumerate(self.names, FIRST_PORT)
        urls = (f"http://{name if self._has_mesh else '127.0.0.1'}:{port}" for port, name in ports)
        return int(self.host.require(f"echo {' '.join(urls)} >/srv/urls && cat /srv/failed"))

    def restart(self) -> tuple[float, int]:
        """Restart all units. Return the seconds until each has responded, and the number of failed calls."""
        began_at = time.monotonic()
        self.host.require(f"systemctl restart {' '.join(self.names)}")
        failed = self.call_all()
        return time.monotonic() - began_at, failed

    def record_work(self) -> None:
        """Prepare `work`, from the next start of root's process on."""
        (site,) = self.host.path(self.host.require("readlink -f /usr/bin/mesh")).parents[1].glob("lib/*/site-packages")
        (site / "recorder.py").write_text(_RECORDER)
        (site / "zz-recorder.pth").write_text("import recorder\n")

    def work(self) -> Counter[str]:
        """Return the subprocesses and the requests of root's process so far, and the reloads of systemd."""
        journal = self.host.require("journalctl --sync; journalctl _PID=1 --output=cat")
        lines = self.host.path("/srv/work").read_text().splitlines()
        return Counter(lines) + Counter(reload=journal.count("\nReloading."))
