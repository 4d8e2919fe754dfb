"""Kubernetes with one node, its pods real, for as long as a command runs:   node.py IMAGE.tar... -- COMMAND ARGUMENT...

Without an image, only the control plane runs.
Everything, the command too, is in network, process, mount and cgroup namespaces of its own, and ends with this program.
The host's sysctls and Kubernetes folders are shielded from the node, and this program fails if they differ afterwards.
With cgroup v2, the controllers that it enables in the parent cgroup stay enabled.
It needs root, and the programs of `.ci/install system kubernetes`.
"""

import json
import os
import runpy
import shutil
import signal
import ssl
import stat
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from types import SimpleNamespace

INSTALLED = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "mesh-k8s")  # by `.ci/install kubernetes`
PATH = os.pathsep.join([str(INSTALLED / "bin"), os.environ["PATH"], "/usr/sbin", "/sbin"])
PROGRAMS = """etcd kube-apiserver kube-controller-manager kube-scheduler kubelet kube-proxy coredns kubectl helm
containerd ctr runc nft conntrack busybox ip openssl unshare"""
# Set only for the command: the path of the first image, or "" if only the control plane runs.
IMAGE_VARIABLE = "MESH_K8S_IMAGE"
NODE = "10.99.0.1"
LEASH = ["setpriv", "--pdeathsig", "KILL"]  # ends a child when this program dies, however it does
READY_S = 240.0  # a busy machine needs a minute
CNI_PROGRAMS, CNI_CONFIG = Path("/var/lib/cni/bin"), Path("/var/lib/cni/net.d")  # on the node's own file system
CGROUPS = Path("/sys/fs/cgroup")
SHARES = 6  # of the processor, beside an ordinary process's one: in here are more than twenty
# No namespace covers these sysctls. Kubelet sets each one that does not have this value.
KUBELET_SYSCTLS = {
    "kernel/keys/root_maxbytes": 25000000,
    "kernel/keys/root_maxkeys": 1000000,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
}
OVERLAID = ("/etc", "/opt", "/usr/libexec", "/var/lib")  # the node's writes to these go to its work folder
# What must be the same on the host after a run. The kernel changes VOLATILE_SYSCTLS by itself.
HOST_SYSCTLS = ("fs", "kernel", "net/netfilter", "vm")
VOLATILE_SYSCTLS = "hung_task_warnings max_newidle_lb_cost ns_last_pid perf_event_max_sample_rate stat_refresh tainted"
HOST_FOLDERS = """/etc/cni /opt/cni /opt/containerd /run/containerd /run/mesh-cni /usr/libexec/kubernetes /var/lib/cni
/var/lib/containerd /var/lib/kubelet /var/log/containers /var/log/pods ~/.kube"""


def main() -> int:
    separator = sys.argv.index("--")
    images, command = sys.argv[1:separator], sys.argv[separator + 1 :]
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # what was begun is cleared away
    inside = os.environ.pop("MESH_K8S_WORK", None)
    if not inside:
        os.environ["PATH"] = PATH
        check_host()
        with host_unchanged(), tempfile.TemporaryDirectory(prefix="mesh-k8s-", ignore_cleanup_errors=True) as work:
            return in_namespaces(Path(work))
    cluster = Cluster(Path(inside))
    began = time.monotonic()
    config = cluster.start(images)
    print(f"Kubernetes is ready after {time.monotonic() - began:.0f} s", file=sys.stderr, flush=True)
    variables = {
        IMAGE_VARIABLE: str(Path(images[0]).resolve()) if images else "",
        "KUBECONFIG": str(config),
        "KUBECACHEDIR": f"{inside}/kubectl",
        **{f"HELM_{kind}_HOME": f"{inside}/helm" for kind in ("CACHE", "CONFIG", "DATA")},
    }
    return subprocess.run(command, env={**os.environ, **variables}).returncode


def check_host() -> None:
    """Exit if the host lacks something that the node needs."""
    if os.geteuid():
        sys.exit("pods need root: the node makes network namespaces and cgroups")
    if missing := [name for name in PROGRAMS.split() if not shutil.which(name)]:
        sys.exit(f"pods need {', '.join(missing)}: run `.ci/install system kubernetes`")
    is_loaded = {
        "overlay": "overlay" in Path("/proc/filesystems").read_text(),
        "br_netfilter": Path("/proc/sys/net/bridge").exists(),  # otherwise a pod's replies bypass the Service's NAT
    }
    for module, loaded in is_loaded.items():
        if not loaded and subprocess.run(["modprobe", module]).returncode:
            sys.exit(f"pods need the kernel module {module}")


def host_state() -> dict[str, object]:
    """Return the values of the host-wide sysctls, and the entries of the folders that Kubernetes writes to."""
    state: dict[str, object] = {}
    for group in HOST_SYSCTLS:
        for file in Path("/proc/sys", group).rglob("*"):
            with suppress(OSError):  # a folder, or write-only
                if file.stat().st_mode & stat.S_IWUSR and file.name not in VOLATILE_SYSCTLS.split():
                    state[str(file)] = file.read_text().strip()
    for name in HOST_FOLDERS.split():
        folder = Path(name).expanduser()
        state[name] = sorted(os.listdir(folder)) if folder.is_dir() else None
    return state


@contextmanager
def host_unchanged() -> Iterator[None]:
    """Exit with an error if `host_state` differs after the block. Sysctls of newly loaded modules do not count."""
    before = host_state()
    yield
    after = host_state()
    if changes := [f"{name}: {old} -> {after.get(name)}" for name, old in before.items() if after.get(name) != old]:
        sys.exit("\n  ".join(["the host changed while the node ran:", *changes]))


# Cgroups: the pods' are made below one of this program's own.


def in_namespaces(work: Path) -> int:
    """Runs this program again as the first process of new namespaces: what it starts cannot outlive it."""
    unified = (CGROUPS / "cgroup.controllers").exists()
    groups = [unified_group(work.name)] if unified else v1_groups(work.name)
    # On cgroup v2 the new namespace's root must have no processes before its groups may have limits.
    into_leaf = f"mkdir {groups[0]}/init; echo $$ >{groups[0]}/init/cgroup.procs;" if unified else ""
    flags = "--mount --net --pid --ipc --uts --fork --mount-proc --kill-child"
    script = f'{into_leaf} exec unshare {flags} "$@"'

    def join() -> None:
        for group in groups:
            (group / "cgroup.procs").write_text("0")

    command = [*LEASH, "unshare", "--cgroup", "sh", "-ec", script, "sh", sys.executable, *sys.argv]
    inner = subprocess.Popen(command, preexec_fn=join, env={**os.environ, "MESH_K8S_WORK": str(work)})
    try:
        return inner.wait()
    finally:
        inner.kill()  # `unshare` ignores SIGTERM; its child gets SIGKILL, and with it all processes in there
        inner.wait()
        for group in groups:
            remove_group(group)


def v1_groups(name: str) -> list[Path]:
    groups = []
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, kind, path = line.split(":", 2)
        if not kind:
            continue
        group = CGROUPS / kind.removeprefix("name=") / path.strip("/") / name
        group.mkdir()
        for file in ("cpuset.cpus", "cpuset.mems") if kind == "cpuset" else ():
            (group / file).write_text((group.parent / file).read_text())
        if (shares := group / "cpu.shares").exists():
            shares.write_text(str(SHARES * 1024))
        groups.append(group)
    return groups or sys.exit("pods need cgroups, and none are mounted in /sys/fs/cgroup")


def unified_group(name: str) -> Path:
    enable_controllers(CGROUPS)
    group = CGROUPS / name
    group.mkdir()
    (group / "cpu.weight").write_text(str(SHARES * 100))
    return group


def enable_controllers(group: Path) -> None:
    names = (group / "cgroup.controllers").read_text().split()
    if not {"cpu", "memory", "pids"} <= set(names):
        sys.exit(f"pods need the cgroup controllers cpu, memory and pids; {group} has only: {' '.join(names)}")
    control = group / "cgroup.subtree_control"
    try:
        control.write_text(" ".join(f"+{name}" for name in names))
    except OSError:  # in a container: its root has processes, which must be in a group of their own first
        others = group / "others"
        others.mkdir(exist_ok=True)
        for process in (group / "cgroup.procs").read_text().split():
            (others / "cgroup.procs").write_text(process)
        control.write_text(" ".join(f"+{name}" for name in names))


def remove_group(group: Path) -> None:
    for folder in sorted([group, *group.glob("**/*/")], reverse=True):
        for _ in range(50):  # busy until the last process is gone
            try:
                folder.rmdir()
                break
            except OSError:
                time.sleep(0.1)


def run_steps(steps: str) -> None:
    for step in steps.splitlines():
        done = subprocess.run(step.split(), capture_output=True, text=True)
        if done.returncode:
            sys.exit(f"this machine cannot run pods: `{step}`: {done.stderr.strip()}")


def shield_host(work: Path) -> None:
    """Hide the host's folders behind overlays, and make its kernel settings read-only, in this mount namespace.

    Only /proc/sys/net stays writable: in a new network namespace, the kernel rejects writes to its host-wide entries.
    """
    run_steps("""mount --make-rprivate /
mount -t sysfs sysfs /sys
mount -o remount,bind,ro /sys
mount --bind /proc/sys /proc/sys
mount --bind /proc/sys/net /proc/sys/net
mount -o remount,bind,ro /proc/sys""")
    for name, value in KUBELET_SYSCTLS.items():
        stand_in = work / name.replace("/", ".")
        stand_in.write_text(f"{value}\n")
        run_steps(f"mount --bind {stand_in} /proc/sys/{name}")
    for folder in OVERLAID:
        upper, scratch = (f"{work}/overlays{folder}/{name}" for name in ("upper", "work"))
        run_steps(f"""mkdir -p {upper} {scratch}
mount -t overlay -o lowerdir={folder},upperdir={upper},workdir={scratch} overlay {folder}""")


def set_up_node() -> None:
    """Create the node's mounts and network, in its namespaces."""
    steps = f"""mount -t tmpfs tmpfs /run
mount --make-shared /run
mount -t tmpfs tmpfs /var/log
mkdir -p /var/lib/cni
mount -t tmpfs tmpfs /var/lib/cni
ip link set lo up
ip link add node0 type bridge
ip addr add {NODE}/24 dev node0
ip link set node0 up
ip route add default dev node0
sysctl -qw net.ipv4.ip_forward=1
"""
    kinds = [line.split(":")[1] for line in Path("/proc/self/cgroup").read_text().splitlines()]
    if any(kinds):
        steps += "mount -t tmpfs tmpfs /sys/fs/cgroup\n"
        for kind in filter(None, kinds):
            folder = CGROUPS / kind.removeprefix("name=")
            steps += f"mkdir {folder}\nmount -t cgroup -o {kind.replace('name=', 'none,name=')} cgroup {folder}\n"
    else:
        steps += "mount -t cgroup2 cgroup2 /sys/fs/cgroup\n"
    run_steps(steps)
    if not any(kinds):
        enable_controllers(CGROUPS)


class Cluster:
    """The control plane's and the node's programs, each with a log in the work folder."""

    def __init__(self, work: Path) -> None:
        self._work = work
        self._processes: dict[str, subprocess.Popen] = {}

    def start(self, images: list[str]) -> Path:
        """Returns the kubeconfig once the node is ready."""
        shield_host(self._work)
        set_up_node()
        self._make_certificates()
        config = self._start_control_plane()
        if images:
            self._start_node(config, images)
        return config

    def _run(self, name: str, *flags: str) -> None:
        with (self._work / f"{name}.log").open("wb") as log:
            command = [*LEASH, name, *flags]
            self._processes[name] = subprocess.Popen(
                command, stdout=log, stderr=log, stdin=subprocess.DEVNULL, cwd=self._work, start_new_session=True
            )

    def _wait_for(self, what: str, happened) -> None:
        end = time.monotonic() + READY_S
        while time.monotonic() < end:
            for name, process in self._processes.items():
                if process.poll() is not None:
                    sys.exit(f"{name} ended with {process.returncode}:\n{self._end_of_log(name)}")
            try:
                if happened():
                    return
            except OSError:
                pass
            time.sleep(0.1)
        logs = "\n".join(f"== {name}\n{self._end_of_log(name)}" for name in self._processes)
        sys.exit(f"{what} not ready after {READY_S:.0f} s\n{logs}")

    def _end_of_log(self, name: str) -> str:
        return (self._work / f"{name}.log").read_text(errors="replace")[-2000:]

    def _openssl(self, *arguments: str) -> None:
        subprocess.run(["openssl", *arguments], cwd=self._work, check=True, capture_output=True)

    def _make_certificates(self) -> None:
        curve = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-days", "30"]
        self._openssl("req", "-x509", *curve, "-subj", "/CN=ca", "-keyout", "ca.key", "-out", "ca.crt")
        names = f"subjectAltName=DNS:kubernetes.default.svc,IP:127.0.0.1,IP:10.96.0.1,IP:{NODE}"
        for name, subject in (("apiserver", "/CN=kube-apiserver"), ("admin", "/O=system:masters/CN=admin")):
            use = ["-addext", "extendedKeyUsage=serverAuth,clientAuth", "-addext", names]
            signed = ["-CA", "ca.crt", "-CAkey", "ca.key", "-keyout", f"{name}.key", "-out", f"{name}.crt"]
            self._openssl("req", "-x509", *curve, "-subj", subject, *use, *signed)
        self._openssl("genrsa", "-out", "service-accounts.key", "2048")

    def _start_control_plane(self) -> Path:
        work = self._work
        etcd_port, peer_port, api_port = 2379, 2380, 6443  # the network is this program's alone
        etcd = f"http://127.0.0.1:{etcd_port}"
        peer = f"--listen-peer-urls=http://127.0.0.1:{peer_port}"
        self._run(
            "etcd",
            f"--data-dir={work}/etcd",
            f"--listen-client-urls={etcd}",
            f"--advertise-client-urls={etcd}",
            peer,
            "--unsafe-no-fsync",
        )
        self._run(
            "kube-apiserver",
            *(
                f"--etcd-servers={etcd}",
                f"--secure-port={api_port}",
                f"--advertise-address={NODE}",
                "--allow-privileged",
            ),
            *(f"--tls-cert-file={work}/apiserver.crt", f"--tls-private-key-file={work}/apiserver.key"),
            *(
                f"--client-ca-file={work}/ca.crt",
                "--authorization-mode=RBAC",
                "--service-cluster-ip-range=10.96.0.0/16",
            ),
            *(f"--kubelet-client-certificate={work}/admin.crt", f"--kubelet-client-key={work}/admin.key"),
            "--kubelet-preferred-address-types=InternalIP",
            "--watch-cache=false",  # with it, etcd before 3.4.31 breaks watches: "Too large resource version"
            "--service-account-issuer=https://kubernetes.default.svc",
            *(f"--service-account-{use}-file={work}/service-accounts.key" for use in ("key", "signing-key")),
        )
        config = work / "admin.kubeconfig"
        config.write_text(f"""apiVersion: v1
kind: Config
clusters: [{{name: c, cluster: {{server: "https://127.0.0.1:{api_port}", certificate-authority: {work}/ca.crt}}}}]
users: [{{name: u, user: {{client-certificate: {work}/admin.crt, client-key: {work}/admin.key}}}}]
contexts: [{{name: x, context: {{cluster: c, user: u}}}}]
current-context: x
""")
        self._tls = ssl.create_default_context(cafile=f"{work}/ca.crt")
        self._tls.load_cert_chain(f"{work}/admin.crt", f"{work}/admin.key")
        self._api = f"https://127.0.0.1:{api_port}"
        self._wait_for("the API server", lambda: self._get("/readyz"))
        common = [f"--kubeconfig={config}", "--leader-elect=false", "--bind-address=127.0.0.1"]
        keys = [f"--root-ca-file={work}/ca.crt", f"--service-account-private-key-file={work}/service-accounts.key"]
        self._run("kube-controller-manager", *common, *keys)
        self._run("kube-scheduler", *common)
        self._wait_for("the controllers", lambda: self._get("/api/v1/namespaces/default/serviceaccounts/default"))
        return config

    def _get(self, path: str) -> bytes:
        with urllib.request.urlopen(f"{self._api}{path}", context=self._tls, timeout=5) as reply:
            return reply.read()

    def _start_node(self, config: Path, images: list[str]) -> None:
        work = self._work
        shutil.copytree("/usr/lib/cni", CNI_PROGRAMS)
        CNI_CONFIG.mkdir(parents=True)
        (CNI_CONFIG / "10-bridge.conflist").write_text("""{"cniVersion": "0.4.0", "name": "pods", "plugins": [
 {"type": "bridge", "bridge": "cni0", "isGateway": true, "ipMasq": false, "hairpinMode": true, "ipam": {
  "type": "host-local", "ranges": [[{"subnet": "10.244.0.0/16"}]], "routes": [{"dst": "0.0.0.0/0"}]}},
 {"type": "portmap", "capabilities": {"portMappings": true}}]}""")
        cri = 'plugins."io.containerd.grpc.v1.cri"'
        (work / "containerd.toml").write_text(f"""version = 2
root = "{work}/containerd"
state = "/run/containerd"
disabled_plugins = [
  "io.containerd.snapshotter.v1.aufs", "io.containerd.snapshotter.v1.btrfs", "io.containerd.snapshotter.v1.zfs"
]
[grpc]
address = "/run/containerd/containerd.sock"
[{cri}]
sandbox_image = "localhost/pause:1"
restrict_oom_score_adj = true  # for a root without CAP_SYS_RESOURCE
[{cri}.cni]
bin_dir = "{CNI_PROGRAMS}"
conf_dir = "{CNI_CONFIG}"
[{cri}.containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
""")
        self._run("containerd", f"--config={work}/containerd.toml")
        containerd = Path("/run/containerd/containerd.sock")
        self._wait_for("containerd", containerd.exists)
        for archive in (pause_image(work), *images):
            subprocess.run(["ctr", "-n", "k8s.io", "images", "import", str(archive)], check=True, stdout=sys.stderr)
        (work / "kubelet.yaml").write_text(f"""apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
containerRuntimeEndpoint: unix://{containerd}
cgroupDriver: cgroupfs
failCgroupV1: false
failSwapOn: false
address: {NODE}
authentication: {{anonymous: {{enabled: false}}, webhook: {{enabled: false}}, x509: {{clientCAFile: {work}/ca.crt}}}}
authorization: {{mode: AlwaysAllow}}
evictionHard:
  {{memory.available: 50Mi, nodefs.available: 1%, imagefs.available: 1%, nodefs.inodesFree: 1%, imagefs.inodesFree: 1%}}
imageGCHighThresholdPercent: 100
featureGates: {{KubeletCrashLoopBackOffMax: true}}
crashLoopBackOff: {{maxContainerRestartPeriod: 5s}}  # by default, each kill by a test doubles it, up to five minutes
resolvConf: ""
clusterDomain: cluster.local
clusterDNS: [{NODE}]
""")
        self._run(
            "kubelet",
            *(f"--config={work}/kubelet.yaml", f"--kubeconfig={config}", f"--root-dir={work}/kubelet"),
            *(f"--cert-dir={work}/kubelet/pki", f"--node-ip={NODE}", "--hostname-override=node1"),
        )
        self._run(
            "kube-proxy",
            *(
                f"--kubeconfig={config}",
                "--proxy-mode=nftables",
                "--hostname-override=node1",
                "--bind-address=127.0.0.1",
            ),
            # What this node's namespaces may not set.
            *(
                "--conntrack-max-per-core=0",
                "--conntrack-tcp-timeout-established=0",
                "--conntrack-tcp-timeout-close-wait=0",
            ),
        )
        zone = f".:53 {{\n bind {NODE}\n errors\n kubernetes cluster.local {{\n  kubeconfig {config}\n }}\n}}\n"
        (work / "Corefile").write_text(zone)
        self._run("coredns", "-conf", f"{work}/Corefile")
        self._wait_for("the node", self._node_is_ready)

    def _node_is_ready(self) -> bool:
        conditions = json.loads(self._get("/api/v1/nodes/node1"))["status"].get("conditions", [])
        return any(condition["type"] == "Ready" and condition["status"] == "True" for condition in conditions)


def pause_image(work: Path) -> Path:
    """What holds a pod's namespaces: Debian's static busybox, asleep."""
    archive = SimpleNamespace(**runpy.run_path(str(Path(__file__).parents[2] / "packaging/image_archive.py")))
    layer = archive.pack([(Path(shutil.which("busybox")), "busybox")], latest=0)
    config = {"Entrypoint": ["/busybox", "sleep", "999999999"]}
    archive.write(work / "pause.tar", "localhost/pause:1", config, [layer])
    return work / "pause.tar"


if __name__ == "__main__":
    sys.exit(main())
