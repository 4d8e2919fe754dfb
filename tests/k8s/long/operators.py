"""cert-manager and metrics-server, from their own charts. `.ci/install operators` builds their programs."""

import json

import yaml

from tests.k8s.support import IMAGE_NAME, ROOT, SERVERS, eventually, get, kubectl, rolled_out, run

INSTALLED = (ROOT / ".tools/operators").resolve()
PROGRAMS = {"cert-manager-controller": "cert-manager", "cert-manager-webhook": "webhook"}  # by container


def install(name, namespace, *values):
    """Apply a chart, and return its objects."""
    flags = (f"--namespace={namespace}", "--kube-version=1.34.0", *(f"--set={value}" for value in values))
    rendered = run("helm", "template", name, INSTALLED / f"{name}-chart", *flags)
    objects = [one for one in yaml.load_all(rendered, yaml.CSafeLoader) if one]
    for pod in (one["spec"]["template"]["spec"] for one in objects if one["kind"] == "Deployment"):
        (app,) = pod["containers"]
        program = PROGRAMS.get(app["name"], app["name"])
        app |= {"image": IMAGE_NAME, "command": [f"/programs/{program}"]}
        app["args"] = [] if program == "cert-manager" else app["args"]
        app["volumeMounts"] = [*(app.get("volumeMounts") or ()), {"name": "programs", "mountPath": "/programs"}]
        app.pop("livenessProbe", None)  # the machine may be slow
        app.get("readinessProbe", {}).update(timeoutSeconds=30)
        pod["volumes"] = [*(pod.get("volumes") or ()), {"name": "programs", "hostPath": {"path": str(INSTALLED)}}]
        pod["nodeSelector"] = SERVERS.selector
    kubectl("apply", "--server-side", "--filename=-", given=yaml.dump_all(objects, Dumper=yaml.CSafeDumper))
    return objects


def install_cert_manager(namespace):
    """Install cert-manager with the Issuer `own`, and return its objects. This stands in for its cainjector."""
    objects = install(
        "cert-manager", namespace, "crds.enabled=true", "cainjector.enabled=false", "startupapicheck.enabled=false"
    )
    rolled_out(namespace, "deployment/cert-manager", "deployment/cert-manager-webhook")
    ca = get("secret", "cert-manager-webhook-ca", f"--namespace={namespace}")["data"]["ca.crt"]
    patch = json.dumps([{"op": "add", "path": "/webhooks/0/clientConfig/caBundle", "value": ca}])
    for kind in ("mutating", "validating"):
        kubectl("patch", f"{kind}webhookconfiguration/cert-manager-webhook", "--type=json", f"--patch={patch}")
    eventually(lambda: create_resource(namespace, "Issuer", "own", selfSigned={}), lambda out: " created\n" in out)
    return objects


def create_resource(namespace, kind, name, *flags, **spec):
    """Send one of cert-manager's resources through its webhook, and return kubectl's output."""
    manifest = {"apiVersion": "cert-manager.io/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}
    return kubectl("create", f"--namespace={namespace}", "--filename=-", *flags, given=json.dumps(manifest), fails=True)


def remove(objects, namespace):
    kubectl("delete", "--filename=-", given=yaml.dump_all(objects, Dumper=yaml.CSafeDumper))
    kubectl("delete", "namespace", namespace, "--wait=false")
