"""The previous release's image, built from its own sources, with an uncompiled data plane."""

import os
import subprocess
import sys
from functools import partial
from pathlib import Path

from mesh.agent_levels import PREVIOUS
from tests.tools.record_release import RELEASES, ROOT, cached, extract

COMMIT = RELEASES[-1]  # also the image's tag


def build(archive: Path) -> None:
    sources = archive.with_name("sources")
    extract(COMMIT, sources)
    builder = sources / "packaging/build_image.py"
    assert "localhost/mesh:dev" in builder.read_text()
    builder.write_text(builder.read_text().replace("localhost/mesh:dev", f"localhost/mesh:{COMMIT}"))
    tools = ROOT / ".tools"  # `.ci/install released_images` has installed the toolchain
    path = f"{tools}/toolchain/bin:{tools}/bin:{os.environ['PATH']}"
    variables = {**os.environ, "PATH": path, "MESH_COMPILE": "0", "MESH_VERSION": PREVIOUS.name}
    run = partial(subprocess.run, cwd=sources, env=variables, stdout=sys.stderr, check=True)
    run([tools / "toolchain/bin/python", "packaging/build_tree.py", "dist/tree"])
    run([sys.executable, builder, archive])


def released_image() -> Path:
    return cached(f"{COMMIT}-image.tar", build)


if __name__ == "__main__":  # the test cluster has no network, so this runs before it
    released_image()
