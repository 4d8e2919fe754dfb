"""The hook's check before an upgrade, with the chart and a server of the previous release."""

import json
import sys

import pytest

from agent.kubernetes.installation.stored import CHECKED_KEY
from agent.upgrade.change import RELEASE
from mesh.agent_levels import PREVIOUS
from tests.k8s.control.installation import MISSING, Installation
from tests.k8s.control.kubelet import NODE, forwarding_node
from tests.k8s.control.plane import TOKEN, service_account_kubeconfig
from tests.k8s.support import PATIENCE_S, ROOT, apply, eventually, get, kubectl
from tests.support.agents.processes import AgentProcess, wait_until
from tests.support.crashes.processes import WatchedProcess
from tests.tools.record_release import RELEASES, checkout

SETTINGS = ("server.replicas=1", "testNodes=false")
OUTSIDE = ("server.replicas=0", "existingSecret=own", "join={10.0.0.1}", "testNodes=false")


def previous_chart():
    return checkout(RELEASES[-1]) / "charts/mesh"


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    """A server with the configuration of the previous chart, behind a node that forwards its ports."""
    folder = tmp_path_factory.mktemp("server")
    rendered = Installation(folder).rendered(*SETTINGS, chart=previous_chart())
    settings = json.loads(rendered["ConfigMap", "mesh-server"]["data"]["server.json"])
    del settings["retry_join"]
    settings["open_admission"] = True  # in place of the Secret's gossip key
    settings["acl"]["tokens"] = {"initial_management": TOKEN}
    agent = AgentProcess("server", folder, "-proxy-workers=1", settings=settings, checkout=checkout(RELEASES[-1]))
    agent.start()
    try:
        wait_until(lambda: agent.leader() and has_entries(agent), why=agent.log.read_text)
        with forwarding_node(folder, agent.address):
            yield agent
    finally:
        agent.stop(timeout_s=PATIENCE_S)


def has_entries(agent):
    return agent.request("GET", f"/v1/config/cluster-defaults/global?token={TOKEN}")[0] == 200


@pytest.fixture
def installation(tmp_path, server):
    found = Installation(tmp_path)
    eventually(lambda: get("serviceaccounts", found.flag)["items"])
    yield found
    kubectl("delete", "pods", "--all", found.flag, "--force")
    kubectl("delete", "namespace", found.name, "--wait=false")


def install(installation, *values, chart=None, running="server"):
    """Create the objects of a chart that the check reads, and one running pod."""
    objects = installation.rendered(*values, chart=chart or previous_chart())
    controller = objects["Deployment", "mesh-controller"]
    controller["spec"]["template"]["spec"] |= MISSING
    apply(controller)
    kubectl("create", "configmap", "mesh-installation", installation.flag, "--from-literal=checked-upgrade=")
    labels = controller["metadata"]["labels"] | {"app.kubernetes.io/component": running}
    add_pod(installation, f"mesh-{running}-0", labels)
    kubectl("patch", "pod", f"mesh-{running}-0", installation.flag, "--subresource=status", "--type=merge", RUNNING)


RUNNING = '--patch={"status": {"phase": "Running"}}'


def add_pod(installation, name, labels, **spec):
    spec = {"nodeName": NODE, "containers": [{"name": "app", "image": "app"}], **spec}
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": labels}, "spec": spec}
    apply(pod, namespace=installation.name)


def add_old_pod(installation):
    add_pod(installation, "old", {}, initContainers=[{"name": "mesh-sidecar", "image": "mesh:0.9.0"}])


def report(installation):
    output = "--output=jsonpath={.data.changes}"
    return kubectl("get", "configmap", "mesh-upgrade-check", installation.flag, "--ignore-not-found", output)


def test_an_installation_of_the_previous_release_lists_nothing(installation):
    install(installation, *SETTINGS)
    output = installation.hook(*SETTINGS)
    assert ("would change" in output, "Error" in output) == (False, False), output
    assert installation.record()[CHECKED_KEY] == RELEASE


def test_a_list_stops_the_upgrade_before_any_change_until_its_release_is_accepted(installation):
    install(installation, *SETTINGS)
    add_old_pod(installation)
    for accepted in ("", PREVIOUS.name):
        output = installation.hook(*SETTINGS, f"acceptUpgrade={accepted}")
        assert f"accept them with the chart's value acceptUpgrade={RELEASE}" in output
        assert (installation.secrets(), installation.record()) == ({}, {"checked-upgrade": ""})
    assert f"member: Pod {installation.name}/old: its container mesh-sidecar (mesh:0.9.0)" in report(installation)
    assert report(installation) in output
    assert "Error" not in installation.hook(*SETTINGS, f"acceptUpgrade={RELEASE}")
    assert (installation.record()[CHECKED_KEY], report(installation)) == (RELEASE, "")


def test_the_servers_own_changes_are_listed(installation, server, tmp_path):
    install(installation, *SETTINGS)
    flags = f"-retry-join={server.gossip_address}", "-proxy-workers=1"
    client = AgentProcess("old", tmp_path, *flags, checkout=checkout(RELEASES[-2]))
    client.start()
    try:
        wait_until(lambda: b'"old"' in server.request("GET", f"/v1/agent/members?token={TOKEN}")[1])
        assert "member: old: runs 0.9.0" in installation.hook(*SETTINGS)
    finally:
        client.leave()


def test_servers_that_cannot_be_read_are_listed_as_unknown(installation):
    install(installation, *SETTINGS)
    output = installation.hook(*SETTINGS, "server.config.ports.http=8599")
    assert "unknown: the servers: their changes cannot be listed: cannot reach port 8599 of the pod" in output


def test_outside_servers_must_be_upgraded_first(installation):
    install(installation, *OUTSIDE, running="controller")
    assert "member: server: this server is not upgraded yet" in installation.hook(*OUTSIDE)


def test_an_older_release_is_listed_by_name(installation):
    install(installation, *SETTINGS, chart=checkout(RELEASES[-2]) / "charts/mesh")
    assert "member: the installed release: it is 0.9.0" in installation.hook(*SETTINGS)


def test_an_upgrade_within_the_release_runs_no_check(installation):
    install(installation, *SETTINGS, chart=ROOT / "charts/mesh")
    add_old_pod(installation)
    assert "would change" in installation.hook(*SETTINGS), "kubectl has replaced the objects before the first check"
    installation.hook(*SETTINGS, f"acceptUpgrade={RELEASE}")
    assert installation.hook(*SETTINGS) == ""


def test_without_hooks_a_new_controller_waits_for_the_check(installation):
    install(installation, *SETTINGS)
    objects = installation.rendered(*SETTINGS)
    apply(*(found for (kind, name), found in objects.items() if name == "mesh-setup" and kind != "Job"))
    arguments = objects["Deployment", "mesh-controller"]["spec"]["template"]["spec"]["initContainers"][0]["args"]
    config = service_account_kubeconfig(installation.folder / "own", namespace=installation.name, account="mesh-setup")
    command = ["env", "MESH_ACCEPT_UPGRADE=", sys.executable, "-m", "agent", *arguments, f"-kubeconfig={config}"]
    log = installation.folder / "setup.log"
    with WatchedProcess(command, log=log, cwd=ROOT) as process:
        try:
            eventually(log.read_text, lambda text: "waiting for the Job mesh-setup" in text)
            assert not installation.secrets()
            assert "Error" not in installation.hook(*SETTINGS)
            assert process.wait(PATIENCE_S) == 0
        finally:
            process.kill()
