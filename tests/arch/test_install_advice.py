"""Nothing advises installing Mesh by its name, which on PyPI belongs to an unrelated project."""

import re
import subprocess
from pathlib import Path

import pytest

from tests.support.host.needs import needs_success

ROOT = Path(__file__).parents[2]
# An installer's command with the name as an argument, or the name with an extra. Paths and wheels do not match.
BY_NAME = re.compile(
    r"""\b(?:(?:pip[3x]?|uv[ ]tool)[ ](?:install|download|run)|(?:uv|poetry)[ ]add|uvx)
        (?:[ ][^\s`;&|#]+)*?[ ]['"]?mesh(?![\w/-]|\.\w|[ ]?@)
      | (?<![\w/.-])mesh\[(?:acme|plot)\b""",
    re.VERBOSE,
)


@pytest.mark.parametrize(
    ("text", "is_by_name"),
    [
        ("pip install mesh", True),
        ("run `pip install 'mesh[acme]'` on every server", True),
        ("/opt/mesh/bin/pip3 install --upgrade acme mesh==0.3.0", True),
        ("pipx install mesh.", True),
        ("uv tool install mesh", True),
        ("with the extra `mesh[plot]`", True),
        ("/opt/mesh/bin/pip install 'acme>=5'", False),
        ("pip install '/src/mesh[acme]' && mesh version", False),
        ("pip install mesh-0.3.0-py3-none-any.whl", False),
        ("pip install 'mesh @ git+https://example.com/mesh'", False),
    ],
)
def test_the_pattern_distinguishes_the_name_from_a_path(text, is_by_name):
    assert bool(BY_NAME.search(text)) == is_by_name


@needs_success("git ls-files --error-unmatch README.md", "a git checkout")
def test_no_file_advises_installing_mesh_by_name():
    others = f":!{Path(__file__).relative_to(ROOT)}"
    lines = subprocess.check_output(["git", "grep", "-InE", r"pip|uv|poetry|mesh\[", "--", others], cwd=ROOT, text=True)
    assert [line for line in lines.splitlines() if BY_NAME.search(line)] == []
