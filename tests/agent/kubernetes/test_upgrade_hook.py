"""The check in the chart's hook, and the pods that it lists."""

import msgspec
import pytest
import trio

from agent.cluster.gossip.servers import LEVEL_TAG
from agent.kubernetes.installation.stored import CHECKED_KEY, MINOR_RELEASE
from agent.kubernetes.upgrade.check import check_upgrade, wait_for_check
from agent.kubernetes.upgrade.old_pods import PodWithImages, old_pods
from agent.upgrade.change import RELEASE
from agent.upgrade.members import Members
from mesh.agent_levels import PREVIOUS
from mesh.errors import ConfigError
from mesh.kubernetes.controller_config import ControllerConfig, UpgradeConfig
from mesh.kubernetes.enrollment.names import node_name
from mesh.kubernetes.installation import RECORD
from tests.support.peers.kubernetes_api import ApiServer

NAMESPACE = "mesh-system"
PREVIOUS_RECORD = {"checked-upgrade": PREVIOUS.name}


class Installation(ApiServer):
    """A chart of the version `chart`, whose controller's pod has the version `running`. No agent responds."""

    def __init__(self, record, *, chart, running):
        super().__init__(NAMESPACE)
        self.put("configmaps", {"metadata": {"name": RECORD, "namespace": NAMESPACE}, "data": record})
        for collection, version in (("deployments.apps", chart), ("pods", running)):
            labels = {"name": "mesh", "component": "controller", "version": version}
            labels = {f"app.kubernetes.io/{key}": value for key, value in labels.items()}
            self.put(collection, {"metadata": {"name": "mesh-controller", "namespace": NAMESPACE, "labels": labels}})

    @property
    def record(self):
        return self.objects["configmaps"][NAMESPACE, RECORD]["data"]

    async def check(self, accepted="", chart_release=MINOR_RELEASE):
        controller = ControllerConfig(namespace=NAMESPACE)
        config = UpgradeConfig(chart_release=chart_release, controller=controller, has_servers=True)
        await check_upgrade(self.client, config, accepted, "")


@pytest.mark.parametrize("chart", [PREVIOUS.name, RELEASE], ids=["helm", "kubectl"])
async def test_the_previous_releases_own_check_does_not_count_for_this_one(chart):
    installation = Installation(PREVIOUS_RECORD, chart=chart, running=PREVIOUS.name)
    with pytest.raises(ConfigError, match="unknown: the servers: "):
        await installation.check(PREVIOUS.name)
    assert installation.record == PREVIOUS_RECORD
    await installation.check(RELEASE)
    assert installation.record[CHECKED_KEY] == RELEASE


@pytest.mark.parametrize("chart", ["0.9.0", RELEASE], ids=["helm", "kubectl"])
async def test_an_upgrade_that_skips_a_release_is_rejected(chart):
    record = {"defaults-version": "0.8"}
    installation = Installation(record, chart=chart, running="0.9.0")
    with pytest.raises(ConfigError, match=f"it is 0.9.0, .*\n  Fix: upgrade the chart to {PREVIOUS.name} first"):
        await installation.check()
    assert installation.record == record


async def test_the_chart_of_another_release_is_rejected():
    installation = Installation({CHECKED_KEY: ""}, chart=RELEASE, running=RELEASE)
    await installation.check()
    with pytest.raises(ConfigError, match="the image of the same release"):
        await installation.check(chart_release="99.0")


@pytest.mark.parametrize(
    ("record", "waits"),
    [
        (PREVIOUS_RECORD, True),
        ({"defaults-version": "0.8"}, True),
        ({"ca.crt": "CA"}, False),
        ({CHECKED_KEY: ""}, False),
    ],
)
async def test_a_new_controller_waits_only_for_the_check_of_an_upgrade(record, waits, autojump_clock):
    installation = Installation(record, chart=RELEASE, running=RELEASE)
    with trio.move_on_after(60):
        await wait_for_check(installation.client, NAMESPACE, "")
    assert (CHECKED_KEY not in installation.record) == waits


@pytest.mark.parametrize(
    ("name", "image", "level", "kinds"),
    [
        ("mesh-sidecar", "mesh:latest", PREVIOUS.level, []),
        ("mesh-sidecar", "mesh:latest", PREVIOUS.level - 1, ["member"]),
        ("mesh-sidecar", "mesh:latest", None, []),
        ("mesh-sidecar", "registry:5000/mesh:0.9.0", None, ["member"]),
        ("mesh-sidecar", f"mirror/mesh:{PREVIOUS.name}", None, []),
        ("mesh-guard", "mesh:other", None, ["unknown"]),
        ("mesh-guard", "mesh:latest", None, []),
        ("mesh-guard", "mesh:0.9.0", None, ["member"]),
        ("app", "app:0.1.0", None, []),
    ],
)
def test_a_pods_release_is_that_of_its_agent_or_else_of_its_image(name, image, level, kinds):
    spec = {"initContainers": [{"name": name, "image": image}]}
    subject = msgspec.convert({"metadata": {"name": "p", "namespace": "shop", "uid": "1"}, "spec": spec}, PodWithImages)
    members = Members(lan={} if level is None else {node_name(subject, "east"): {LEVEL_TAG: str(level)}})
    assert [change.kind for change in old_pods([subject], members, {"mesh:latest"}, "east")] == kinds
