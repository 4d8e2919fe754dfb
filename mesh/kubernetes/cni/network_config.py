"""A node's CNI network configuration, with and without Mesh's plugin at the end of its chain."""

import json
from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

from mesh.errors import ConfigError
from mesh.kubernetes.kinds import Json

PLUGIN_TYPE: Final = "mesh-cni"  # also the name of its file
OWN_FILE: Final = "00-mesh.conflist"

_LIST_SUFFIX: Final = ".conflist"
SUFFIXES: Final = (".conf", _LIST_SUFFIX, ".json")  # container runtimes use the first such file by name
_CONVERTED: Final = "convertedFrom"
_WITHOUT_CHAINS: Final = ("", "0.1.0", "0.2.0")


class ConfigFile(NamedTuple):
    """A file of the configuration folder, by its name and its parsed content."""

    name: str
    content: Json

    def encode(self) -> bytes:
        """Return the file's bytes."""
        return json.dumps(self.content, indent=2).encode() + b"\n"

    @property
    def plugins(self) -> list[Json]:
        """The chain of plugins. A file that is no list describes one plugin."""
        return list(self.content["plugins"]) if self.name.endswith(_LIST_SUFFIX) else [self.content]


def parse(name: str, data: bytes) -> ConfigFile:
    """Parse a configuration file. Raise ConfigError if it is invalid."""
    try:
        content = json.loads(data)
    except (ValueError, RecursionError) as error:
        raise ConfigError(f"the CNI configuration {name} is not valid JSON: {error}") from error
    plugins = content.get("plugins") if name.endswith(_LIST_SUFFIX) and isinstance(content, dict) else [content]
    if not (isinstance(plugins, list) and plugins and all(isinstance(one, dict) and "type" in one for one in plugins)):
        raise ConfigError(f"the CNI configuration {name} has no plugins, or a plugin without a type")
    return ConfigFile(name, content)


def plugin_entry(socket: str, exempt_namespaces: Iterable[str]) -> Json:
    """Return the plugin's own configuration. `socket` is a path on the host."""
    return {"type": PLUGIN_TYPE, "socket": socket, "exemptNamespaces": sorted(exempt_namespaces)}


def with_plugin(file: ConfigFile, entry: Mapping[str, Any]) -> ConfigFile:
    """Return the file with `entry` as its last plugin. A file for one plugin becomes a list, under a new name.

    Raise ConfigError if its version does not allow chains.
    """
    name, content = file = without_plugin(file)
    if content.get("cniVersion", "") in _WITHOUT_CHAINS and not content.get("cniVersions"):
        raise ConfigError(f"the CNI configuration {name} cannot have chained plugins: set cniVersion to 0.3.1 or later")
    if name.endswith(_LIST_SUFFIX):
        return ConfigFile(name, {**content, "plugins": [*file.plugins, dict(entry)]})
    stem, _, suffix = name.rpartition(".")
    heading: Json = {key: content[key] for key in ("cniVersion", "name") if key in content}
    return ConfigFile(stem + _LIST_SUFFIX, {**heading, "plugins": [content, {**entry, _CONVERTED: suffix}]})


def without_plugin(file: ConfigFile) -> ConfigFile:
    """Return the file as it was before `with_plugin`."""
    if not has_plugin(file):
        return file
    others = [one for one in file.plugins if one["type"] != PLUGIN_TYPE]
    suffix = f".{file.plugins[-1].get(_CONVERTED)}"
    if len(others) == 1 and suffix in (".conf", ".json"):
        return ConfigFile(file.name.removesuffix(_LIST_SUFFIX) + suffix, others[0])
    return ConfigFile(file.name, {**file.content, "plugins": others})


def has_plugin(file: ConfigFile) -> bool:
    """Return whether the file's chain has Mesh's plugin."""
    return file.name.endswith(_LIST_SUFFIX) and any(one["type"] == PLUGIN_TYPE for one in file.plugins)


def own_copy(file: ConfigFile, entry: Mapping[str, Any]) -> ConfigFile:
    """Return a copy with the plugin that takes precedence over the file. Raise ConfigError if there can be none."""
    if file.name < OWN_FILE or any(str(one["type"]).startswith("multus") for one in file.plugins):
        # Multus would take the copy for its delegate, and call itself.
        raise ConfigError(f"{OWN_FILE} cannot precede the CNI configuration {file.name}: unset node.cniOwnConfig")
    return ConfigFile(OWN_FILE, with_plugin(file, entry).content)


def advice(file: ConfigFile) -> str:
    """Return a warning about the network plugin if it needs certain settings to work with Mesh, or else ""."""
    if all(one["type"] != "cilium-cni" for one in file.plugins):
        return ""
    return (
        "this node uses Cilium: set socketLB.hostNamespaceOnly=true, or it replaces Service addresses before Mesh sees "
        "them, and cni.exclusive=false, or it removes Mesh's plugin"
    )
