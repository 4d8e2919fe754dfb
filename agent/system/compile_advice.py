"""The advice for an agent whose data plane is not compiled."""

import json
import os
import shlex
import sys
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import Final
from urllib.parse import unquote, urlsplit

from agent.system.version import BuildInfo

GAIN: Final = "compiling roughly halves its CPU time for each request"  # see docs/benchmarks.md


@cache
def compile_advice() -> str:
    """Return how to compile this installation's data plane, or "" if it is compiled."""
    if BuildInfo().compiled:
        return ""
    if find_spec("pip") and (command := reinstall_command(Path(__file__).parents[2])):
        return f"with a C compiler and Python's headers, run `{command}` (about 10 CPU minutes), and restart the agent"
    return "use Mesh's packages, or run `MESH_COMPILE=1 pip install /path/to/checkout` in a new virtual environment"


def reinstall_command(site_packages: Path) -> str:
    """Return the command that builds Mesh again from the sources that pip recorded (PEP 610), or "" if it has none."""
    try:
        origin = json.loads(next(site_packages.glob("mesh-*.dist-info/direct_url.json")).read_bytes())
        source = origin["url"]
        url = urlsplit(source)
        if repository := origin.get("vcs_info"):
            source = f"{repository['vcs']}+{source}@{repository['commit_id']}"
    except StopIteration, OSError, ValueError, KeyError:
        return ""
    is_gone = url.scheme == "file" and not os.path.exists(unquote(url.path))
    if is_gone or url.path.endswith(".whl") or url.query:  # a query may hold a credential
        return ""
    # Without these options, pip would keep the installed version, or take the uncompiled wheel from its cache.
    options = "--force-reinstall", "--no-cache-dir", "--no-deps"
    return "MESH_COMPILE=1 " + shlex.join([sys.executable, "-m", "pip", "install", *options, source])
