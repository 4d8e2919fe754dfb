"""The hand-written manifests in examples/k8s on real pods."""

import json
import os
import subprocess
import time
from contextlib import contextmanager
from functools import partial

import pytest

from tests.k8s import support
from tests.k8s.node import IMAGE_VARIABLE
from tests.k8s.support import PATIENCE_S, ROOT, eventually, provide_volumes
from tests.support import crashes

# A guard against growth, and not a target: the image has 81.7 MB. docs/how-to/agent-image.md states its size.
IMAGE_BYTES_MAX = 82e6

kubectl = partial(support.kubectl, "--namespace=mesh")
rolled_out = partial(support.rolled_out, "mesh")


def mesh(*arguments):
    return kubectl("exec", "mesh-0", "--", "mesh", *arguments)


def secrets(*services):
    subprocess.run([ROOT / "examples/k8s/secrets", *services], check=True, timeout=PATIENCE_S)


def call():
    """Call `api` from `web`, and return the body or the error."""
    return kubectl("exec", "deploy/web", "--container=app", "--", "wget", "-qO-", "-T30", "127.0.0.1:9191", fails=True)


def answered(said):
    return said.startswith("hello from api-")


def refused(said):
    return "403 Forbidden" in said


@contextmanager
def under_load(**per_second):
    """Calls of `api` and writes of keys by `web`, while the block runs; yields what each found, complete after it."""
    program = (ROOT / "tests/k8s/load.py").read_text()
    rules = 'key_prefix "load/" { policy = "write" }'
    if "load" not in mesh("acl", "policy", "list"):
        mesh("acl", "policy", "create", "-name=load", f"-rules={rules}")
    token = json.loads(mesh("acl", "token", "create", "-policy-name=load", "-format=json"))["SecretID"]
    found = {}
    running = {}
    for kind, rate in per_second.items():
        command = [
            "kubectl",
            "--namespace=mesh",
            "exec",
            "--stdin",
            "deploy/web",
            "--container=app",
            "--",
            "python3",
            "-c",
            program,
        ]
        running[kind] = subprocess.Popen(
            [*command, kind, str(rate), token], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
    try:
        for process in running.values():
            assert process.stdout.readline() == "started\n"
        yield found
        time.sleep(5)  # what comes late is seen, too
    finally:
        for kind, process in running.items():
            said, _ = process.communicate("", timeout=PATIENCE_S)
            found[kind] = json.loads(said)
            print(f"\n  {kind}: {found[kind]}")


def updated(name, replicas):
    """Wait until a Deployment is rolled out and its old pods are gone, because `kubectl exec` may choose those."""
    rolled_out(f"deploy/{name}")
    eventually(lambda: len(kubectl("get", "pods", f"--selector=app={name}", "--output=name").split()) == replicas)


def allow_calls():
    """Create the intention, and wait until both pods of `api` respond."""
    mesh("intention", "create", "web", "api")
    responses = set()

    def responders():
        responses.add(call())
        return set(filter(answered, responses))

    eventually(responders, lambda found: len(found) == 2)


@pytest.fixture(scope="module")
def installed():
    """The example, installed as its guide describes. Each test leaves it running, with `web` allowed to call `api`."""
    provide_volumes(3)
    kubectl("apply", "--filename", str(ROOT / "examples/k8s/base/namespace.yaml"))
    secrets()
    kubectl("apply", "--kustomize", str(ROOT / "examples/k8s"))
    rolled_out("statefulset/mesh")
    secrets("web", "api")
    rolled_out("deploy/web", "deploy/api")
    mesh("tls", "require")
    eventually(call, refused)
    allow_calls()


def test_the_image_is_small():
    size = os.path.getsize(os.environ[IMAGE_VARIABLE])
    print(f"\n  {size / 1e6:.1f} MB")
    assert size <= IMAGE_BYTES_MAX


def test_the_api_server_accepts_every_file():
    kubectl("apply", "--filename", str(ROOT / "examples/k8s/base/namespace.yaml"))
    for folder in ("examples/k8s", "examples/k8s/one"):
        kubectl("apply", "--dry-run=server", "--validate=strict", "--kustomize", str(ROOT / folder))


def test_applying_the_manifests_gives_a_hardened_mesh_where_an_intention_allows_a_call(installed):
    mesh("intention", "delete", "web", "api")
    eventually(call, refused)
    allow_calls()
    rejection = kubectl("exec", "deploy/web", "--container=mesh", "--", "mesh", "kv", "put", "a", "b", fails=True)
    assert "Permission denied: anonymous token lacks permission 'key:write'" in rejection


def of_secret(name):
    return {"volumes": [{"name": "gossip", "secret": {"secretName": name, "optional": True}}]}


CLAIM = {"volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data-mesh-0"}}]}


@pytest.mark.parametrize(
    ("mistake", "change", "said"),
    [
        ("no-secret", of_secret("absent"), "is there a Secret mesh-gossip with the key encrypt.hcl?"),
        ("no-key", of_secret("mesh-wrong"), "the gossip key is not base64; generate one with `mesh keygen`"),
        ("taken-volume", CLAIM, "is running with it; stop that one first or give this one a data_dir of its own"),
        ("unknown-name", {"args": {"-retry-join=mesh": "-retry-join=mesch"}}, "mesch"),
        ("read-only", {"mount": {"readOnly": True}}, "its file system is read-only; set -data-dir to a directory"),
    ],
    ids=lambda value: value if isinstance(value, str) and " " not in value else "",
)
def test_a_server_reports_how_to_fix_a_configuration_error(installed, mistake, change, said):
    """One more server, with the mistake."""
    kubectl("create", "secret", "generic", "mesh-wrong", '--from-literal=encrypt.hcl=encrypt = "x"', fails=True)
    spec = json.loads(kubectl("get", "statefulset/mesh", "--output=json"))["spec"]["template"]["spec"]
    volumes = [{"name": "data", "emptyDir": {}}, *spec["volumes"]]
    changed = {volume["name"]: volume for volume in [*volumes, *change.get("volumes", [])]}
    spec["volumes"] = list(changed.values())
    server = spec["containers"][0]
    server["args"] = [change.get("args", {}).get(argument, argument) for argument in server["args"]]
    server["volumeMounts"][0] |= change.get("mount", {})
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": mistake}, "spec": spec}
    crashes.allow("restarted after exit code 1 ", source=f"/{mistake}/")
    kubectl("create", "--filename=-", given=json.dumps(pod))
    last = eventually(lambda: kubectl("logs", mistake, "--tail=1", fails=True), lambda log: said in log)
    print(f"\n  {last.strip()}")
    kubectl("delete", "pod", mistake, "--grace-period=1")


def test_servers_are_replaced_one_by_one(installed):
    with under_load(calls=5, writes=20) as found:
        kubectl("rollout", "restart", "statefulset/mesh")
        rolled_out("statefulset/mesh")
    assert not found["writes"]["lost"]
    assert not found["calls"]["failed"]


def ready_servers():
    """Their pods' IDs."""
    pods = json.loads(kubectl("get", "pods", "--selector=app=mesh", "--output=json"))["items"]
    return {
        pod["metadata"]["uid"] for pod in pods for one in pod["status"].get("containerStatuses", ()) if one["ready"]
    }


def test_all_servers_are_replaced_concurrently(installed):
    before = eventually(ready_servers, lambda pods: len(pods) == 3)
    with under_load(calls=5, writes=20) as found:
        # kubectl's own wait may never end when a new pod has the name by then.
        kubectl("delete", "pod", "--selector=app=mesh", "--wait=false")
        eventually(ready_servers, lambda pods: len(pods - before) == 3)
        rolled_out("statefulset/mesh")
    assert not found["writes"]["lost"]
    assert not found["calls"]["failed"]


def test_an_application_is_updated_three_times(installed):
    with under_load(calls=20) as found:
        for _ in range(3):
            kubectl("rollout", "restart", "deploy/api")
            rolled_out("deploy/api")
    updated("api", replicas=2)
    assert not found["calls"]["failed"]


def test_a_tenth_of_a_cpu_is_enough_to_become_ready(installed):
    limit = [{"op": "add", "path": "/spec/template/spec/initContainers/0/resources/limits", "value": {"cpu": "100m"}}]
    kubectl("patch", "deploy/web", "--type=json", f"--patch={json.dumps(limit)}")
    try:
        updated("web", replicas=1)
        eventually(call, answered)
    finally:
        kubectl("rollout", "undo", "deploy/web")
        updated("web", replicas=1)
    eventually(call, answered)
