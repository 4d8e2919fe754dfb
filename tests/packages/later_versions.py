"""Packages of later versions, which are derived from the tree under test."""

import subprocess
import sys
import tempfile
from pathlib import Path

from agent.system.worker_code import STORED_DIGEST

ROOT = Path(__file__).parents[2]


def build_later_version(dist: Path, version: str, folder: Path, *formats: str) -> None:
    """Write a version with another configuration key. Its workers have other code, so an upgrade must replace them."""
    added_lines = {
        "system/built": f'VERSION = "{version}"',
        "system/program": f"# changed in {version}",
        "dataplane/process/startup": f"# changed in {version}",
        "common/config/keys": 'KEYS["only_in_99"] = KEYS["disable_update_check"]',
    }
    with tempfile.TemporaryDirectory() as work:
        tree = Path(work, "tree")
        subprocess.run(["cp", "--archive", dist / "tree/.", tree], check=True)
        (tree / "VERSION").write_text(f"{version}\n")
        for name, line in added_lines.items():
            module = next(tree.glob(f"lib/*/site-packages/agent/{name}.py"))
            module.write_text(f"{module.read_text()}{line}\n")
            for bytecode in module.parent.glob(f"__pycache__/{module.stem}.*"):
                bytecode.unlink()
        for digest in tree.glob(f"lib/*/site-packages/{STORED_DIGEST}"):
            digest.write_text(f"of {version}")
        build = [sys.executable, ROOT / "packaging/build_packages.py", *(f"--format={name}" for name in formats)]
        subprocess.run([*build, tree, folder], check=True)


if __name__ == "__main__":  # for `.ci/install later_packages`
    build_later_version(Path(sys.argv[1]), "99.0.0", Path(sys.argv[1], "next"), "deb", "rpm")
