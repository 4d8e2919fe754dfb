"""The steps that must precede an installation, an upgrade or a rollback, which the chart's hook runs."""

from typing import Final

from agent.kubernetes.client import ApiError, KubeClient
from agent.kubernetes.installation.setup import set_up
from agent.kubernetes.installation.stored import LABELS
from mesh.errors import ConfigError
from mesh.kubernetes.controller_config import HookConfig, InstallationConfig
from mesh.kubernetes.installation import CA_KEY, RECORD
from mesh.kubernetes.kinds import CONFIG_MAP, JOB, STATEFUL_SET, Json, Key, Kind
from mesh.kubernetes.objects import ConfigMap, Object
from mesh.kubernetes.resources.grants import RBAC

_BINDING: Final = Kind(RBAC, "v1", "ClusterRoleBinding", "clusterrolebindings")
_NAME: Final = "mesh-setup"
_WITHOUT_HOOKS: Final = "mesh-without-hooks"  # see the chart's setup.yaml


async def run_hook(kube: KubeClient, namespace: str, config: InstallationConfig, hook: HookConfig) -> None:
    """Prepare the cluster for the chart's objects. Raises ConfigError if they would break the mesh."""
    await _require_all_servers(kube, namespace, hook.servers)
    await set_up(kube, namespace, config)
    await _copy_ca(kube, namespace, config.ca_namespaces)
    if await expire_unless_hook(kube, Key(namespace, _NAME)):
        await kube.delete(_BINDING, Key("", _NAME))


async def expire_unless_hook(kube: KubeClient, job: Key) -> bool:
    """Return whether a tool without hooks, such as kubectl, has created a Job, and if so have it deleted at its end.

    The next apply then runs it again. It could not change the pod template of an existing Job.
    """
    if await kube.get(CONFIG_MAP, Key(job.namespace, _WITHOUT_HOOKS), Object) is None:
        return False
    await kube.patch(JOB, job, {"spec": {"ttlSecondsAfterFinished": 0}})
    return True


async def _require_all_servers(kube: KubeClient, namespace: str, wanted: int) -> None:
    """Reject fewer servers than now. A stopped server stays a voter unless it has left the cluster."""
    found = await kube.get(STATEFUL_SET, Key(namespace, "mesh-server"), Json)
    if found and 0 < wanted < (running := found["spec"]["replicas"]):
        kubectl, last = f"kubectl -n {namespace}", running - 1
        raise ConfigError(
            f"server.replicas is {wanted}, but the cluster has {running} servers and could lose its quorum. Remove "
            f"them one at a time first: {kubectl} exec mesh-server-{last} -- mesh leave && {kubectl} scale "
            f"statefulset mesh-server --replicas={last}"
        )


async def _copy_ca(kube: KubeClient, namespace: str, others: tuple[str, ...]) -> None:
    """Copy the CA to the namespaces of the chart's gateways, whose pods would otherwise wait for the controller."""
    record = await kube.get(CONFIG_MAP, Key(namespace, RECORD), ConfigMap)
    if record is None or CA_KEY not in record.data:
        return
    body = {"metadata": {"name": RECORD, "labels": LABELS}, "data": {CA_KEY: record.data[CA_KEY]}}
    for other in others:
        try:
            await kube.apply(CONFIG_MAP, Key(other, RECORD), body)  # RBAC can limit only this way of creating by name
        except ApiError as error:
            if error.status != 404:  # the same release may create the namespace after its hooks
                raise
