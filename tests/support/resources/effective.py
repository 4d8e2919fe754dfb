"""The effective configuration of given resources and config entries."""

from collections.abc import Iterable

from mesh.effective.compiler import ConfigCompiler
from mesh.effective.config import EffectiveConfig
from mesh.model.config_entry import ConfigEntry
from mesh.resources.names import Namespaces
from mesh.traffic.effective import Entries
from mesh.traffic.graph import by_name


def effective(
    entries: Entries, resources: Iterable[ConfigEntry] = (), homes: Namespaces | None = None
) -> EffectiveConfig:
    return ConfigCompiler().compile({**entries, **by_name(resources)}, homes)
