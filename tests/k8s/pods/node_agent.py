"""The node agent's pod and its processes, as the node sees them."""

import os
import signal
from contextlib import suppress
from pathlib import Path

from tests.k8s.pods.shop import is_ready
from tests.k8s.support import SYSTEM, eventually, get, kubectl, rolled_out, run


def node_pods():
    return get("pods", f"--namespace={SYSTEM}", "--selector=app.kubernetes.io/component=node")["items"]


def node_pod():
    """Return the DaemonSet's pod, once there is only one and it is ready."""
    return eventually(node_pods, lambda pods: len(pods) == 1 and is_ready(pods[0]))[0]


def container_status(pod, name):
    statuses = (*pod["status"].get("initContainerStatuses", ()), *pod["status"]["containerStatuses"])
    return next(one for one in statuses if one["name"] == name)


def container_pid(pod, name):
    """Return the ID of a container's first process. The runtime reports it, because a pod's status may be stale."""
    labels = f'labels."io.kubernetes.pod.uid"=="{pod["metadata"]["uid"]}",labels."io.kubernetes.container.name"=={name}'

    def running():
        wanted = run("ctr", "--namespace=k8s.io", "containers", "list", "--quiet", labels).split()
        rows = (line.split() for line in run("ctr", "--namespace=k8s.io", "tasks", "list").splitlines())
        return [int(pid) for container, pid, status in rows if container in wanted and status == "RUNNING"]

    return eventually(running)[0]


def descendants(pid):
    """Return a process and all processes below it."""
    parents = {}
    for path in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):
            parents[int(path.parent.name)] = int(path.read_text().rpartition(")")[2].split()[1])
    found = [pid]
    for parent in found:
        found += [child for child, its_parent in parents.items() if its_parent == parent]
    return found


def kill_container(pod, name):
    """End all processes of a container without warning."""
    os.kill(container_pid(pod, name), signal.SIGKILL)


def upgrade_node_agent():
    """Replace the DaemonSet's pod, and wait until the old one has ended."""
    before = node_pod()["metadata"]["name"]
    kubectl("rollout", "restart", f"--namespace={SYSTEM}", "daemonset/mesh-node")
    rolled_out(SYSTEM, "daemonset/mesh-node")
    eventually(lambda: node_pod()["metadata"]["name"], lambda name: name != before)
    return before
