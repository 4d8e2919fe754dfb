"""What tests need of the host: where it is missing they are skipped, but never in CI (see `conftest`)."""

import os
import shutil
from pathlib import Path

import pytest


def needs(*programs: str, as_root: bool = False) -> pytest.MarkDecorator:
    missing = [program for program in programs if shutil.which(program) is None]
    if as_root and os.geteuid() != 0:
        missing.append("root")
    return pytest.mark.skipif(bool(missing), reason=f"needs {', '.join(missing)} (see .ci/install)")


needs_history = pytest.mark.skipif(
    not (Path(__file__).parents[3] / ".git").exists(), reason="needs the history, in git"
)
