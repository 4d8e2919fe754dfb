"""The import hook that resolves the old module paths and names in `table`."""

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.machinery import ExtensionFileLoader, ModuleSpec, PathFinder
from importlib.util import find_spec
from types import CodeType, ModuleType
from typing import Any

from mesh.compat.table import MOVED_MODULES, MOVED_NAMES, MOVED_PACKAGES


def install() -> None:
    """Make the old paths and names importable. Modules that the table does not list are not affected."""
    sys.meta_path.insert(0, _Finder())


class _Finder:
    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if not name.startswith(("mesh.", "agent.")):
            return None
        spec = PathFinder.find_spec(name, path, target)
        is_compiled = spec is not None and isinstance(spec.loader, ExtensionFileLoader)
        successor = _successor(name)
        if successor is None and name not in MOVED_NAMES and not is_compiled:
            return spec
        loader: Any
        if spec is None or spec.loader is None:  # without a loader, it is a leftover folder
            loader = _MovedLoader()
            # An old package is not an alias, because the paths below it have not all moved to its successor.
            return ModuleSpec(name, loader, is_package=successor is None or _is_package(successor))
        loader = _ForwardingLoader(spec.loader)
        spec.loader = loader
        return spec


class _MovedLoader:
    """The loader for a path that no longer has a file."""

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        name = module.__name__
        if (successor := _successor(name)) and not _is_package(successor):
            module = sys.modules[name] = import_module(successor)  # one object, so that patches take effect
        _forward_old_names(module)

    def get_code(self, name: str) -> CodeType | None:
        """Return the code that `python -m` runs for an old path."""
        successor = _successor(name)
        source = f"import runpy; runpy.run_module({successor!r}, run_name='__main__')"
        return compile(source, name, "exec") if successor else None


class _ForwardingLoader:
    """A wrapper for the loader of a module that has lost names, or that is compiled."""

    def __init__(self, loader: object) -> None:
        self._loader: Any = loader

    def __getattr__(self, name: str) -> object:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        self._loader.exec_module(module)
        _forward_old_names(module)
        if isinstance(self._loader, ExtensionFileLoader):
            # Compiled modules import each other without consulting any finder.
            for name in MOVED_NAMES:
                if name in sys.modules and "__getattr__" not in vars(sys.modules[name]):
                    _forward_old_names(sys.modules[name])


def _forward_old_names(module: ModuleType) -> None:
    """Resolve the module's old names on first use, so that importing it loads nothing else."""
    name = module.__name__
    names, successor = MOVED_NAMES.get(name, {}), _successor(name)

    def resolve(attribute: str) -> object:
        if attribute in names:
            owner, _, current = names[attribute].partition(":")
            return getattr(import_module(owner), current)
        is_public = attribute == "__all__" or not attribute.startswith("_")
        if successor and is_public and not _is_submodule(module, attribute):
            return getattr(import_module(successor), attribute)
        raise AttributeError(f"module {name!r} has no attribute {attribute!r}")

    if names or successor:
        vars(module)["__getattr__"] = resolve


def _successor(name: str) -> str | None:
    """Return the current path of the module or package that had the path `name`, if it has moved."""
    package = ".".join(name.split(".")[:2])
    if name in MOVED_MODULES or package not in MOVED_PACKAGES:
        return MOVED_MODULES.get(name)
    current = MOVED_PACKAGES[package] + name.removeprefix(package)
    return current if find_spec(current) else None


def _is_package(name: str) -> bool:
    spec = find_spec(name)
    return spec is not None and spec.submodule_search_locations is not None


def _is_submodule(package: ModuleType, name: str) -> bool:
    return PathFinder.find_spec(f"{package.__name__}.{name}", package.__path__) is not None
