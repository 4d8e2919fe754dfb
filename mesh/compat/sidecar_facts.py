"""The released `SidecarFacts`, which took config entries in place of the effective configuration."""

from typing import Any, cast

from mesh.compat.workload_entries import said
from mesh.effective.config import EffectiveConfig
from mesh.proxyconfig import inputs
from mesh.traffic.effective import Entries

_ENTRIES_POSITION = 7


class SidecarFacts(inputs.SidecarInputs):
    def __init__(self, *args: object, **named: object) -> None:
        fields: dict[str, Any] = named
        if "entries" in fields:
            fields["config"] = _config(fields.pop("entries"))
        values: list[Any] = [
            _config(cast(Entries, one)) if at == _ENTRIES_POSITION else one for at, one in enumerate(args)
        ]
        super().__init__(*values, **fields)

    @property
    def entries(self) -> Entries:
        return self.config.entries


def _config(entries: Entries) -> EffectiveConfig:
    return EffectiveConfig(entries, policies=said(entries))
