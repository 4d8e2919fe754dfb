"""Helpers for the tests of custom resources, with the definitions that `.ci/install kubernetes` downloads."""

import yaml

from tests.k8s.node import INSTALLED
from tests.k8s.support import CHART, PATIENCE_S, apply, eventually, get, kubectl

DOWNLOADS = INSTALLED / "crds"
GATEWAY_API = sorted((DOWNLOADS / "gateway-api/config/crd/standard").glob("*.yaml"))
ISTIO = [DOWNLOADS / "istio/kubernetes/customresourcedefinitions.gen.yaml"]
CONSUL = [CHART / "crds/consul.yaml"]
OWNER = "kubernetes/kubernetes"


def define(files, *plurals):
    """Install some of the CustomResourceDefinitions in these files, and wait until they are served."""
    documents = (one for file in files for one in yaml.load_all(file.read_text(), yaml.CSafeLoader) if one)
    wanted = [one for one in documents if one["spec"].get("names", {}).get("plural") in plurals]
    assert len(wanted) == len(plurals), f"{DOWNLOADS} lacks a definition: run `.ci/install kubernetes`"
    kubectl("apply", "--server-side", "--filename=-", given=yaml.dump_all(wanted, Dumper=yaml.CSafeDumper))
    names = [f"customresourcedefinition/{one['metadata']['name']}" for one in wanted]
    eventually(
        lambda: (
            "error"
            not in kubectl("wait", "--for=condition=Established", f"--timeout={PATIENCE_S}s", *names, fails=True)
        )
    )
    # The API server lists an established kind in its discovery documents a moment later.
    kinds = {one["metadata"]["name"] for one in wanted}
    eventually(
        lambda: kinds - set(kubectl("api-resources", "--output=name", fails=True).split()), lambda rest: not rest
    )


def create(text, namespace):
    """Apply YAML manifests in a namespace, which is created if necessary."""
    named = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace}}
    apply(named, *yaml.safe_load_all(text), namespace=namespace)


def conditions(holder):
    """Return the conditions in a part of a status by type: the reason of a false one, and otherwise True."""
    return {one["type"]: one["status"] == "True" or one["reason"] for one in holder.get("conditions", ())}


def status_when(name, namespace, wanted):
    """Wait until `wanted` accepts the status of an object such as `httproute/api`, and return the status."""

    def accepts(status):
        try:
            return wanted(status)
        except LookupError:
            return False

    return eventually(lambda: get(name, f"--namespace={namespace}").get("status", {}), accepts)


def owned(plane):
    """Return the metadata of the entries that the cluster owns in Mesh, by name."""
    found = plane.http.get(f"/v1/owners/{OWNER}").raise_for_status().json()
    return {one["Name"] if one["Kind"] == "resource" else f"{one['Kind']}/{one['Name']}": one["Meta"] for one in found}
