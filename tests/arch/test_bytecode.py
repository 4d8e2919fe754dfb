"""The bytecode in the packages has only the docstrings and annotations that the program reads."""

import marshal
import runpy
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

ROOT = Path(__file__).parents[2]

SOURCE = '''"""Module."""
class Row:
    """Class."""
    async def method(self):
        """Method."""
def function():
    """Function."""
    assert False
'''


def test_only_classes_and_commands_keep_their_docstrings_and_assertions_stay(tmp_path):
    sources = [tmp_path / "lib/site-packages/library.py", tmp_path / "lib/site-packages/agent/cli/command.py"]
    sources[1].parent.mkdir(parents=True)
    for path in sources:
        path.write_text(SOURCE)
    runpy.run_path(str(ROOT / "packaging/bytecode.py"))["main"](tmp_path / "lib")
    for path in sources:
        path.write_text("raise SystemExit('the source was read')")
    program = """import library, command
for one in (library, command):
    print([one.__doc__, one.Row.__doc__, one.Row.method.__doc__, one.function.__doc__])
library.function()
"""
    path = f"import sys; sys.path += {[str(one.parent) for one in sources]}\n"
    result = subprocess.run([sys.executable, "-I", "-c", path + program], capture_output=True, text=True)
    assert result.stdout.splitlines() == ["['', 'Class.', '', '']", "['Module.', 'Class.', 'Method.', 'Function.']"]
    assert 'library.py", line 8, in function' in result.stderr
    assert result.stderr.endswith("AssertionError\n")


def test_the_standard_library_is_imported_without_its_sources(tmp_path):
    (package := tmp_path / "lib/standard").mkdir(parents=True)
    (package / "__init__.py").write_text("NAME = 'standard'")
    runpy.run_path(str(ROOT / "packaging/bytecode.py"))["main"](tmp_path / "lib")
    assert [path.name for path in package.iterdir()] == ["__init__.pyc"]
    program = "import standard; print(standard.NAME)"
    assert subprocess.check_output([sys.executable, "-c", program], cwd=package.parent, text=True) == "standard\n"


ANNOTATED = """import dataclasses
@dataclasses.dataclass
class Row:
    size: int
    async def method(self, first: int, /, *rest: int, last: int = 3, **more: int) -> None: ...
def outer[T](value: T) -> T:
    if value:
        def inner(number: int) -> int: ...
    return inner
"""


def test_the_functions_of_the_listed_packages_lose_their_annotations_and_classes_keep_theirs():
    bytecode = runpy.run_path(str(ROOT / "packaging/bytecode.py"))["bytecode"]

    def annotated(package):
        module = {"__name__": __name__}
        exec(marshal.loads(bytecode(ANNOTATED.encode(), f"/lib/site-packages/{package}/rows.py")[16:]), module)
        assert module["Row"](2).size == 2
        assert module["Row"].method.__kwdefaults__ == {"last": 3}
        return [bool(one.__annotations__) for one in (module["Row"].method, module["outer"], module["outer"](1))]

    assert annotated("mesh") == [False, False, False]
    assert annotated("botocore") == [True, True, True]


def test_no_listed_package_dispatches_on_the_annotations_of_a_function():
    for package in runpy.run_path(str(ROOT / "packaging/bytecode.py"))["WITHOUT_ANNOTATIONS"]:
        paths = list(Path(find_spec(package).origin).parent.rglob("*.py"))
        assert paths
        assert not [path for path in paths if b"singledispatch" in path.read_bytes()]
