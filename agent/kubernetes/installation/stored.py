"""Reads and writes of the Secrets and ConfigMaps that the chart does not render."""

import base64
from collections.abc import Mapping
from typing import Final

import msgspec

from agent.kubernetes.client import KubeClient
from agent.upgrade.change import RELEASE
from mesh.kubernetes.installation import KEEP
from mesh.kubernetes.kinds import CONFIG_MAP, SECRET, Json, Key
from mesh.kubernetes.objects import ConfigMap, Object

LABELS: Final = {"app.kubernetes.io/name": "mesh"}
MINOR_RELEASE: Final = ".".join(RELEASE.split(".")[:2])
CHECKED_PREFIX: Final = "checked-upgrade"
# This key of the record has the release to which an upgrade has passed its check, or "" if none ran. A pod can wait
# only for a key to exist, so each release has its own.
CHECKED_KEY: Final = f"{CHECKED_PREFIX}-{MINOR_RELEASE}"


class Secret(Object, frozen=True, kw_only=True):
    """A Secret, whose representation has no data."""

    data: dict[str, bytes] = msgspec.field(default_factory=dict)

    def __repr__(self) -> str:
        return f"Secret({self.key})"

    @property
    def texts(self) -> dict[str, str]:
        """The data as strings."""
        return {name: value.decode(errors="replace") for name, value in self.data.items()}


def encoded(data: Mapping[str, str]) -> Json:
    """Return strings as the data of a Secret."""
    return {name: base64.b64encode(value.encode()).decode() for name, value in data.items()}


async def create_secret(kube: KubeClient, key: Key, kind: str, data: Mapping[str, str]) -> None:
    """Create a Secret of the type `kind`. Raises ApiError with 409 if another replica was first."""
    metadata = {"name": key.name, "labels": LABELS, "annotations": KEEP}
    await kube.create(SECRET, key.namespace, {"metadata": metadata, "type": kind, "data": encoded(data)})


async def write_config_map(kube: KubeClient, key: Key, found: ConfigMap | None, data: Mapping[str, str]) -> None:
    """Set some keys of a ConfigMap that was read as `found`. Raises ApiError with 409 if it has changed since."""
    if found is None:
        await kube.create(CONFIG_MAP, key.namespace, {"metadata": {"name": key.name, "labels": LABELS}, "data": data})
    elif not data.items() <= found.data.items():
        await kube.patch(
            CONFIG_MAP, key, {"metadata": {"resourceVersion": found.metadata.resource_version}, "data": data}
        )
