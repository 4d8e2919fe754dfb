"""The check in the chart's hook.

Helm and Argo CD change nothing until the hook has succeeded. kubectl applies the hook together with all other objects,
so the chart's new pods also depend on CHECKED_KEY: node agents and controllers wait for it while the installed ones
keep running, and a server that starts without it checks its own state.
"""

import logging
from collections.abc import Mapping
from typing import Final

import trio

from agent.kubernetes.client import KubeClient
from agent.kubernetes.informer import Informer
from agent.kubernetes.installation.stored import CHECKED_KEY, CHECKED_PREFIX, MINOR_RELEASE, write_config_map
from agent.kubernetes.upgrade.agents import read_agents
from agent.kubernetes.upgrade.old_pods import PodWithImages, old_pods
from agent.kubernetes.upgrade.releases import release_order
from agent.upgrade.change import RELEASE, Change, format_changes, in_order
from mesh.agent_levels import PREVIOUS
from mesh.errors import ConfigError
from mesh.kubernetes.controller_config import UpgradeConfig
from mesh.kubernetes.gateways.rendering import DEPLOYMENT
from mesh.kubernetes.installation import RECORD
from mesh.kubernetes.kinds import CONFIG_MAP, POD, Key
from mesh.kubernetes.objects import ConfigMap, Object

REPORT: Final = "mesh-upgrade-check"  # a ConfigMap with the list, because the hook's log is deleted with its Job
_REPORT_BYTES_MAX: Final = 900 << 10
_CONTROLLER: Final = "mesh-controller"
_VERSION_LABEL: Final = "app.kubernetes.io/version"
_UNCHECKED_RELEASE_KEY: Final = "defaults-version"  # marks the record of a release that had no check yet
_POLL_S: Final = 1.0

_LOG = logging.getLogger("mesh.kubernetes")


async def check_upgrade(kube: KubeClient, config: UpgradeConfig, accepted: str, token: str) -> None:
    """Raise ConfigError with the list of changes, unless no check is due, the list is empty, or it is `accepted`."""
    if config.chart_release != MINOR_RELEASE:  # the chart's pods would wait for another CHECKED_KEY
        raise ConfigError(
            f"the chart is of release {config.chart_release}, and its image of {MINOR_RELEASE}. Use the chart and the "
            "image of the same release"
        )
    namespace = config.controller.namespace
    record = await _data(kube, Key(namespace, RECORD))
    controller = await kube.get(DEPLOYMENT, Key(namespace, _CONTROLLER), Object)
    installed = controller.metadata.labels.get(_VERSION_LABEL, "") if controller else None
    if installed is None or not (
        _is_older(installed) or release_order(installed) == "previous" or _is_unchecked(record)
    ):
        await _record_check(kube, namespace, is_passed=accepted == RELEASE)
        return
    if changes := in_order(await _changes(kube, config, installed, token)):
        text = f"the upgrade to {RELEASE} would change this cluster:\n\n{format_changes(changes)}\n"
        if accepted != RELEASE:
            await _store_report(kube, Key(namespace, REPORT), text)
            raise ConfigError(
                f"{text}\nThe upgrade has stopped, and the installed release keeps running. Correct these entries, or "
                f"accept them with the chart's value acceptUpgrade={RELEASE}. The ConfigMap "
                f"{namespace}/{REPORT} has this list."
            )
        _LOG.warning("accepted: %s", text)
    await kube.delete(CONFIG_MAP, Key(namespace, REPORT))
    await _record_check(kube, namespace, is_passed=True)


async def wait_for_check(kube: KubeClient, namespace: str, accepted: str) -> None:
    """Keep a new controller from replacing an older one until the hook has passed, or its list is accepted."""
    is_waiting = False
    while accepted != RELEASE and _is_unchecked(await _data(kube, Key(namespace, RECORD))):
        if not is_waiting:
            _LOG.warning(
                "waiting for the Job mesh-setup to check the upgrade; see the ConfigMap %s. If you skip hooks, set the "
                "chart's value acceptUpgrade=%s",
                REPORT,
                RELEASE,
            )
        is_waiting = True
        await trio.sleep(_POLL_S)
    await _record_check(kube, namespace, is_passed=accepted == RELEASE)


def _is_older(version_label: str) -> bool:
    return not version_label or release_order(version_label) == "older"


def _is_unchecked(record: Mapping[str, str]) -> bool:
    """Return whether an earlier release has written the record, and no upgrade to this one has passed its check."""
    is_installed = _UNCHECKED_RELEASE_KEY in record or any(key.startswith(CHECKED_PREFIX) for key in record)
    return is_installed and CHECKED_KEY not in record


async def _changes(kube: KubeClient, config: UpgradeConfig, installed: str, token: str) -> list[Change]:
    after = config.controller
    pods = list((await Informer(kube, POD, PodWithImages).read()).values())
    own = [
        pod
        for pod in pods
        if pod.key.namespace == after.namespace and pod.metadata.labels.get("app.kubernetes.io/name") == "mesh"
    ]
    controllers = [pod for pod in own if pod.metadata.labels.get("app.kubernetes.io/component") == "controller"]
    versions = (installed, *(pod.metadata.labels.get(_VERSION_LABEL, "") for pod in controllers))
    if older := [version for version in versions if _is_older(version)]:
        text = f"it is {older[0] or 'a release without a version label'}, whose other changes are unknown"
        fix = f"upgrade the chart to {PREVIOUS.name} first, and recreate the pods that have a sidecar or a guard"
        return [Change(kind="member", subject="the installed release", text=text, fix=fix)]
    members, changes = await read_agents(kube, own, config, token)
    images = {after.image, *(container.image for pod in controllers for container in pod.all_containers)}
    return [*changes, *old_pods(pods, members, images, after.cluster_name)]


async def _data(kube: KubeClient, key: Key) -> dict[str, str]:
    return (await kube.get(CONFIG_MAP, key, ConfigMap) or ConfigMap()).data


async def _record_check(kube: KubeClient, namespace: str, *, is_passed: bool) -> None:
    """Let the chart's pods start. Unless the check `is_passed`, a server with a volume of PREVIOUS runs its own."""
    key = Key(namespace, RECORD)
    found = await kube.get(CONFIG_MAP, key, ConfigMap)
    if is_passed or found is None or CHECKED_KEY not in found.data:
        await write_config_map(kube, key, found, {CHECKED_KEY: RELEASE if is_passed else ""})


async def _store_report(kube: KubeClient, key: Key, text: str) -> None:
    data = {"changes": text.encode()[:_REPORT_BYTES_MAX].decode(errors="ignore")}
    await write_config_map(kube, key, await kube.get(CONFIG_MAP, key, ConfigMap), data)
