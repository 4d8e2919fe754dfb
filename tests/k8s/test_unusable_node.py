"""`helm install --wait` on a cluster with a node that cannot run the rules."""

import pytest

from tests.k8s.support import CHART, NODES, SYSTEM, eventually, kubectl, provide_volumes, run
from tests.k8s.worker_node import CNI_CONFIG, CNI_PROGRAMS
from tests.support import crashes

OWN = f"--namespace={SYSTEM}"
GOOD, BAD = NODES[0], NODES[-1]


@pytest.fixture(scope="module", autouse=True)
def unusable_node():
    """The nodes share a kernel, so `nft` fails in one node's copy of the image. tests/kernel has the real failure."""
    (program,) = BAD.home.glob("containerd/*/snapshots/*/fs/usr/sbin/nft")
    program.write_text("#!/bin/sh\necho 'Unable to initialize Netlink socket: Protocol not supported' >&2\nexit 3\n")


def install(*values):
    values += (f"node.cniBinDir={CNI_PROGRAMS}", f"node.cniConfDir={CNI_CONFIG}")
    flags = ("--create-namespace", "--wait", f"--values={CHART}/profiles/kind.yaml", f"--set={','.join(values)}")
    output = run("helm", "upgrade", "--install", "mesh", CHART, OWN, *flags, fails=True)
    print(output)
    return output


@pytest.mark.parametrize("mode", ["node", "sidecar"])
def test_helm_names_the_node_and_the_cause_and_installs_nothing(mode):
    crashes.allow("restarted after exit code 1 ", source="/mesh-node-test-")
    output = install(f"modes={{{mode}}}")
    assert f"the node {BAD.name} failed" in output
    assert "lacks CONFIG_NF_TABLES_INET" in output
    assert "STATUS: failed" in run("helm", "status", "mesh", OWN)
    assert not kubectl("get", "daemonsets,deployments,statefulsets", OWN, "--output=name")


def test_the_installation_succeeds_without_that_node():
    provide_volumes(1)
    assert "STATUS: deployed" in install(rf"node.nodeSelector.kubernetes\.io/hostname={GOOD.name}")
    eventually(lambda: "mesh-node-test" not in kubectl("get", "pods,daemonsets", OWN))
