"""The rendered configurations that releases 0.5 and 0.6 stored in `<data_dir>/proxy-configs/`.

They lack the inputs that this release stores instead. After an upgrade without a server, they keep the host's proxies
available until the agent has rendered its own, and are then deleted. A file is a SHA-256 checksum and a compressed
record. Each group of workers has a folder, with a file for each proxy and one for their settings.
"""

import hashlib
import logging
import shutil
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from agent.system.files import sync_folder
from agent.system.server_contact import ServerContact
from mesh.ca.key_pairs import validity_s
from mesh.errors import ProtocolError
from mesh.proxy.sidecar_config import SidecarConfig, WorkerConfig
from mesh.proxyconfig.inputs import HostInputs
from mesh.wire import Codec, decompress_limited

_LOG = logging.getLogger("mesh.supervisor")

FOLDER: Final = "proxy-configs"
_SETTINGS: Final = "settings"
_FILE_BYTES_MAX: Final = 16 * 1024 * 1024
_CHECKSUM_BYTES: Final = 32


class _Record(msgspec.Struct, frozen=True, kw_only=True):
    host: bytes
    config: bytes


_RECORDS: Final[Codec[_Record]] = Codec(_Record)
_HOSTS: Final[Codec[tuple[str, str, HostInputs]]] = Codec(tuple[str, str, HostInputs])
_CONFIGS: Final[Codec[WorkerConfig]] = Codec(WorkerConfig)


@dataclass(frozen=True, kw_only=True)
class FormerConfigs:
    """The files of a host. `is_registered` returns whether a configuration is for a proxy that workers still own."""

    folder: Path
    node_id: str
    host: HostInputs
    contact: ServerContact
    unix_time_s: Callable[[], float]
    is_registered: Callable[[SidecarConfig], bool]

    def read(self, group: str) -> WorkerConfig:
        """Return the proxies of a group that have a valid certificate. This blocks."""
        paths = sorted(self._folder_of(group).glob("*"))
        configs = {path.name: config for path in paths if not path.suffix and (config := self._read_file(path))}
        if _SETTINGS not in configs:
            return WorkerConfig(0)
        sidecars = []
        for sidecar in (sidecar for config in configs.values() for sidecar in config.sidecars):
            if self.unix_time_s() <= validity_s(sidecar.certificate_chain_pem)[1]:
                sidecars.append(sidecar)
            else:
                _LOG.error("proxy %s waits for a server: its stored certificate has expired", sidecar.proxy_id)
        return replace(configs[_SETTINGS], sidecars=tuple(sidecars))

    def still_registered(self, config: WorkerConfig) -> WorkerConfig:
        """Return a configuration without the proxies that may no longer run, or the same object if there are none."""
        kept = () if self.contact.is_rejected else tuple(filter(self.is_registered, config.sidecars))
        return config if len(kept) == len(config.sidecars) else replace(config, sidecars=kept)

    def discard(self, group: str | None = None) -> None:
        """Delete the files of one group or of all, durably. This blocks."""
        folder = self.folder if group is None else self._folder_of(group)
        try:
            if folder.exists():
                shutil.rmtree(folder)
                sync_folder(folder.parent)
        except OSError as error:
            _LOG.error("cannot delete the outdated proxy configurations in %s: %s", folder, error)

    def _folder_of(self, group: str) -> Path:
        return self.folder / (group or "sidecars")

    def _read_file(self, path: Path) -> WorkerConfig | None:
        try:
            with path.open("rb") as file:
                checksum, packed = file.read(_CHECKSUM_BYTES), file.read(_FILE_BYTES_MAX)
            if hashlib.sha256(packed).digest() != checksum:
                raise ProtocolError("it is damaged")
            record = _RECORDS.decode(decompress_limited(packed, "its contents"))
            node_id, _, host = _HOSTS.decode(record.host)
            if (node_id, *_identifying(host)) != (self.node_id, *_identifying(self.host)):
                raise ProtocolError("it is from another node, or the agent's address or intention policy has changed")
            return _CONFIGS.decode(record.config)
        except (OSError, ProtocolError) as error:
            _LOG.error("the stored configuration %s is not used, so its proxies wait for a server: %s", path, error)
            return None


def _identifying(host: HostInputs) -> tuple[object, ...]:
    return host.datacenter, host.bind_address, host.default_allow
