"""Runs the examples that use network namespaces as their hosts."""

import os
import subprocess
import sys
from pathlib import Path


def run_on_namespaces(example: Path, timeout_s: float) -> None:
    """Run the script `on-namespaces` in the folder `example`, and check that it passes."""
    result = subprocess.run(
        [str(example / "on-namespaces")],
        env={**os.environ, "MESH": str(Path(sys.executable).with_name("mesh"))},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=timeout_s,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    assert "All checks passed" in result.stdout
