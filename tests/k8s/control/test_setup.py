"""The Secrets, the CA and the tests of `mesh k8s setup`. Each test has its own namespace."""

import base64
import json

import pytest

from agent.kubernetes.installation.stored import CHECKED_KEY
from tests.k8s.control.installation import MISSING, Installation
from tests.k8s.support import apply, eventually, get, kubectl, run


@pytest.fixture
def installation(tmp_path):
    found = Installation(tmp_path)
    yield found
    kubectl("delete", "namespace", found.name, "--wait=false")
    kubectl("delete", "--ignore-not-found", "validatingwebhookconfiguration/mesh-validator")


def test_concurrent_replicas_create_each_secret_once(installation):
    output = installation.hook(replicas=3)
    assert (output.count("created the Secret"), output.count("Error")) == (2, 0), output
    before = installation.secrets()
    assert installation.hook() == ""
    assert installation.secrets() == before
    ca = base64.b64decode(before["mesh-controller"]["ca.crt"]).decode()
    assert installation.record() == {CHECKED_KEY: "", "ca.crt": ca}


def test_volumes_without_their_secret_get_no_new_one(installation):
    labels = {"app.kubernetes.io/name": "mesh", "app.kubernetes.io/component": "server"}
    (claim,) = installation.rendered()["StatefulSet", "mesh-server"]["spec"]["volumeClaimTemplates"]
    metadata = {"name": "data-mesh-server-0", "labels": labels}
    apply(
        claim | {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata}, namespace=installation.name
    )
    assert "volumes data-mesh-server-0. Restore the Secret" in installation.hook()
    assert not installation.secrets()


def test_nothing_is_installed_where_pod_security_denies_the_node_agent(installation):
    kubectl("label", "namespace", installation.name, "pod-security.kubernetes.io/enforce=baseline")  # Talos' default
    output = installation.hook()
    assert ("violates PodSecurity" in output, installation.secrets()) == (True, {})
    assert "mesh-setup-pods" not in kubectl("get", "rolebindings", installation.flag)
    skipped = installation.hook("modes={sidecar}")
    assert ("Error" in skipped, "cannot test whether the nodes" in skipped) == (False, True), skipped
    run(*output.split("`")[1].split())
    assert "Error" not in installation.hook()


def test_an_upgrade_removes_no_server(installation):
    servers = installation.rendered()["StatefulSet", "mesh-server"]
    servers["spec"]["template"]["spec"] |= MISSING
    apply(servers | {"spec": servers["spec"] | {"replicas": 5}})
    assert "exec mesh-server-4 -- mesh leave" in installation.hook()


@pytest.mark.parametrize("is_injected", [False, True])
def test_the_ca_of_an_existing_secret(installation, is_injected):
    """The webhooks get it, unless cert-manager injects it."""
    values = ["controller.existingTlsSecret=own"]
    values += [r"controller.webhookAnnotations.cert-manager\.io/inject-ca-from=a/b"] * is_injected
    apply(installation.rendered(*values)["ValidatingWebhookConfiguration", "mesh-validator"])
    assert "Error" not in installation.hook(*values)  # the Secret may follow the hook
    kubectl("create", "secret", "generic", "own", installation.flag, "--from-literal=tls.crt=certificate")
    assert "has no ca.crt; add it, or set" in installation.hook(*values)
    kubectl("patch", "secret", "own", installation.flag, f"--patch={json.dumps({'stringData': {'ca.crt': 'CA'}})}")
    installation.hook(*values)
    webhook, analysis, *_ = installation.get("validatingwebhookconfiguration", "mesh-validator")["webhooks"]
    assert webhook["clientConfig"].get("caBundle") == (None if is_injected else "Q0E=")
    assert installation.record()["ca.crt"] == "CA"
    path = analysis["clientConfig"]["service"]["path"]
    assert path.startswith("/analyze/")
    rendered = json.dumps(installation.rendered(*values)["ValidatingWebhookConfiguration", "mesh-validator"])
    for flags in ((), ("--server-side", "--force-conflicts")):  # an upgrade keeps the secret path
        assert path in kubectl("apply", *flags, "--filename=-", "--output=json", given=rendered)


def test_the_leader_renews_the_certificate_and_copies_its_ca(plane):
    kubectl(
        "create",
        "secret",
        "tls",
        "mesh-controller",
        "-n=mesh-system",
        *(f"--{flag}={plane.folder}/tls/tls.{end}" for flag, end in (("cert", "crt"), ("key", "key"))),
    )
    before = get("secret", "mesh-controller", "-n=mesh-system")["data"]  # it expires in 30 days
    settings = {"generatesCertificate": True, "tlsSecret": "mesh-controller"}
    with plane.controller(installation=settings):
        record = ("get", "configmap", "mesh-installation", "-n=mesh-system", r"--output=jsonpath={.data.ca\.crt}")
        ca = eventually(lambda: kubectl(*record, "--ignore-not-found"))
    after = get("secret", "mesh-controller", "-n=mesh-system")["data"]
    kubectl("delete", "secret/mesh-controller", "configmap/mesh-installation", "-n=mesh-system")
    assert after["tls.crt"] != before["tls.crt"]
    assert base64.b64decode(after["tls.crt"]).decode() in ca
