"""Launcher for Mesh modules in child processes: `python -P .../agent/system/program.py MODULE ARGUMENT...`.

The child runs the same files as its parent. `python -m` would search the working directory first, where a user may well
have a file or directory named `agent` or `mesh`.

This file must keep its path: an agent that is running during an upgrade starts its next worker through it.
"""

import importlib.util
import os
import runpy
import sys
from contextlib import suppress
from importlib.machinery import PathFinder

_PACKAGES = ("agent", "mesh")


def command(module: str, *arguments: str) -> list[str]:
    """Return the command line that runs a Mesh module as `__main__`."""
    return [sys.executable, "-I" if sys.flags.isolated else "-P", os.path.abspath(__file__), module, *arguments]


def load_from(folder: str) -> None:
    """Import `agent` and `mesh` from `folder`, ignoring other packages of those names. Raises ImportError."""
    for name in _PACKAGES:
        spec = PathFinder.find_spec(name, [folder])
        if spec is None or spec.loader is None:
            raise ImportError(f"the Python package {name} is missing from {folder}; reinstall Mesh")
        sys.modules[name] = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(sys.modules[name])
    if folder not in sys.path:
        sys.path.append(folder)  # for dependencies installed next to them, as with `pip install --target`


def _name_worker() -> None:
    """Name this process `(mesh-worker)`.

    Workers outlive the agent by design. At each restart, systemd warns of an "unclean termination" for every process
    that remains in the unit, unless its name starts with a parenthesis.
    """
    with suppress(OSError), open("/proc/self/comm", "w") as file:
        file.write("(mesh-worker)")


if __name__ == "__main__":
    if "INVOCATION_ID" in os.environ and sys.argv[1] == "agent.dataplane.worker":
        _name_worker()
    load_from(os.path.abspath(os.path.join(os.path.dirname(__file__), "..", "..")))
    del sys.argv[0]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
