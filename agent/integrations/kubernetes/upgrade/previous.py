"""The objects in which the chart and the controller of PREVIOUS have stored an installation's settings."""

from collections.abc import Mapping
from typing import Final

import msgspec

from mesh.kubernetes.controller_config import ControllerConfig, InstallationConfig

DEFAULTS_KEY: Final = "defaults-version"  # in the ConfigMap mesh-installation


class _Installation(InstallationConfig, frozen=True, kw_only=True):
    defaults_version: str = ""


class PreviousConfig(ControllerConfig, frozen=True, kw_only=True):
    """The controller's file, with the switches that are now always on."""

    installation: _Installation | None = None
    account_identity: bool = False
    bind_addresses: bool = False
    canary_intentions: bool = False
    istio_conventions: bool = False
    service_routing: bool = False


def previous_config(record: Mapping[str, str], files: Mapping[str, str]) -> PreviousConfig | None:
    """Return the file in effect, given the data of the ConfigMaps mesh-installation and mesh-controller.

    Raises msgspec.DecodeError.
    """
    text = files.get(f"controller-{record.get(DEFAULTS_KEY)}.yaml")
    return None if text is None else msgspec.yaml.decode(text, type=PreviousConfig)
