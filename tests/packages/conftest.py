"""The packages under test."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from agent.system.worker_code import STORED_DIGEST

ROOT = Path(__file__).parents[2]
ADDED_LINES = {
    "system/built": 'VERSION = "99.0.0"',
    "system/program": "# changed",
    "common/config/keys": 'KEYS["only_in_99"] = KEYS["disable_update_check"]',
}


@pytest.fixture(scope="session")
def packages(tmp_path_factory):
    """A folder with the files of `make packages`, and in `next` the deb and the rpm of version 99.0.0.

    That version has another configuration key, and its workers have other code, so an upgrade must replace them.
    """
    if not (dist := os.environ.get("MESH_PACKAGES")):
        pytest.skip("needs root, the packages and a Debian root: run `.ci/run packages`")
    folder, tree = tmp_path_factory.mktemp("packages"), tmp_path_factory.mktemp("next") / "tree"
    folder.chmod(0o755)  # apt reads as its own user
    subprocess.run(["cp", *Path(dist).glob("mesh_*"), folder], check=True)
    subprocess.run(["cp", "--archive", Path(dist, "tree/."), tree], check=True)
    (tree / "VERSION").write_text("99.0.0\n")
    for name, line in ADDED_LINES.items():
        module = next(tree.glob(f"lib/*/site-packages/agent/{name}.py"))
        module.write_text(f"{module.read_text()}{line}\n")
        next(module.parent.glob(f"__pycache__/{module.stem}.*")).unlink()
    for digest in tree.glob(f"lib/*/site-packages/{STORED_DIGEST}"):
        digest.write_text("of other code")
    build = [sys.executable, ROOT / "packaging/build_packages.py", "--format=deb", "--format=rpm"]
    subprocess.run([*build, tree, folder / "next"], check=True)
    return folder
