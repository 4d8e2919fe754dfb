"""`make released` leaves a test out only if the same code runs elsewhere."""

import pytest

from tests.tools.released_duplicates import Checkout, duplicates

TEST, HELPER, CONFTEST = "tests/mesh/test_a.py", "tests/support/helper.py", "tests/mesh/conftest.py"
FILES = {
    "pyproject.toml": "[tool.pytest.ini_options]",
    "tests/conftest.py": "",
    HELPER: "LIMIT = 3\ndef build(size):\n    return min(size, LIMIT)\ndef unused():\n    return 1",
    CONFTEST: "import pytest\n@pytest.fixture\ndef shared():\n    return 4",
    TEST: """
import pytest
from mesh.errors import ConfigError
from tests.support.helper import build
CASES = [5]
CASES.append(6)
@pytest.fixture
def own():
    return 7
@pytest.mark.parametrize("size", CASES)
def test_size(size, own, shared):
    assert build(size) != ConfigError
""",
}


def checkout(folder, old="", new=""):
    assert any(old in text for text in FILES.values())
    for name, text in FILES.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text.replace(old, new))
    return Checkout(folder)


@pytest.mark.parametrize(
    ("old", "new", "is_same"),
    [
        ("test_size", "test_renamed", True),
        ("build", "renamed", True),
        ("return 1", "return 2", True),
        ("(size):\n", '(size: int) -> int:\n    """A docstring."""  # and a comment\n', True),
        ("!=", "==", False),
        ("LIMIT = 3", "LIMIT = 2", False),
        ("return 4", "return 2", False),
        ("[5]", "[2]", False),
        ("append(6)", "append(2)", False),
        ("return 7", "return 2", False),
        ("import ConfigError", "import MeshError as ConfigError", False),
        ("mesh.errors", "mesh.removed", False),
        ("CASES = ", "pytestmark = pytest.mark.skip\nCASES = ", False),
    ],
)
def test_only_a_change_without_effect_keeps_a_test_the_same(tmp_path, old, new, is_same):
    seen = set()
    assert duplicates(checkout(tmp_path / "new"), seen) == []
    assert duplicates(checkout(tmp_path / "old", old, new), seen) == [TEST] * is_same


@pytest.mark.parametrize("other", ["def test_other():\n    assert 1", "class TestOther:\n    pass"])
def test_a_file_with_another_test_still_runs(tmp_path, other):
    seen = set()
    duplicates(checkout(tmp_path / "new"), seen)
    assert duplicates(checkout(tmp_path / "old", "CASES = ", f"{other}\nCASES = "), seen) == [f"{TEST}::test_size"]


def test_a_test_that_reads_files_beside_it_always_runs(tmp_path):
    seen = set()
    for name in ("new", "old"):
        assert duplicates(checkout(tmp_path / name, "LIMIT = 3", "LIMIT = open(__file__)"), seen) == []


@pytest.mark.parametrize("listed_in", ["new", "old"])
def test_a_corrected_test_always_runs_and_replaces_no_other(tmp_path, listed_in):
    seen = set()
    for name in ("new", "old"):
        assert duplicates(checkout(tmp_path / name), seen, [f"{TEST}::test_size[5]"] * (name == listed_in)) == []


@pytest.mark.parametrize(
    ("use", "changed", "is_same"),
    [
        ("values.USED", "OTHER", True),
        ("values.USED", "USED", False),
        ("vars(values)", "OTHER", False),
        ("type(values.USED).__name__", "OTHER", True),
        ("values.USED.__name__", "OTHER", False),
    ],
)
def test_a_module_of_helpers_counts_with_the_names_that_a_test_reads(tmp_path, use, changed, is_same):
    seen = set()
    for name in ("new", "old"):
        tests = checkout(tmp_path / name)
        (tmp_path / name / TEST).write_text(f"from tests.mesh import values\ndef test_it():\n    assert {use}")
        (tmp_path / name / "tests/mesh/values.py").write_text(f"USED = 1\nOTHER = 1\n{changed} = {name!r}")
        found = duplicates(tests, seen)
    assert found == [TEST] * is_same
