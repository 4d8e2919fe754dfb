"""The packages under test."""

import os
import subprocess
from pathlib import Path

import pytest


@pytest.fixture(scope="session")
def packages(tmp_path_factory):
    """A folder with the files of `make packages`, and in `next` the deb and the rpm of version 99.0.0."""
    if not (dist := os.environ.get("MESH_PACKAGES")):
        pytest.skip("needs root, the packages and a Debian root: run `.ci/run packages`")
    folder = tmp_path_factory.mktemp("packages")
    folder.chmod(0o755)  # apt reads as its own user
    subprocess.run(["cp", "--recursive", *Path(dist).glob("mesh_*"), Path(dist, "next"), folder], check=True)
    return folder
