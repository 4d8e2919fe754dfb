"""Prints a hash of the inputs of each given CI job. `.ci/record.py` reuses a pass while that hash stays the same.

A job starts at its own tests, and reaches each file that a reached file imports or names in a string. Its inputs are:

- for a job of `OWN_TESTS`, every file except the test files and the suites' folders that the job does not reach
- for a job of `SIMULATIONS`, only the reached files and the data files beside them
- for any other job, every file. `test` lints them all, and `slow` imports all tests.

For the first two kinds, prose is an input only if a reached file reads it or the job builds with it.

The environment variables that those files read are inputs too. A simulation has only the options of the tests, so that
its hash is the same on any machine. This runs before anything is installed, so it imports only the standard library.
"""

import argparse
import hashlib
import os
import re
import subprocess
from collections.abc import Callable, Iterable, Mapping
from fnmatch import fnmatchcase
from functools import cache
from pathlib import Path
from posixpath import dirname, join

_COMPILED = (
    "mesh/(authz/test_observed|filters/|http2?/|proxy/)|e2e/test_traffic"
    "|agent/(dataplane/|host/workers/|common/http/|api/|diagnosis/test_explanation_agrees)"
)
# Each pattern matches the start of a path in tests/. A job also has the tests with a marker of its name.
OWN_TESTS = {
    "acceptance": "acceptance/|k8s/node.py",
    "advice": "advice/",
    "applications": "applications/",
    "browser": "browser/",
    "chaos": "chaos/(?!test_)",
    "chaos-mutants": "chaos/(?!test_)",
    "chaos-smoke": "chaos/(?!test_)",
    "compiled": _COMPILED,
    "compiled-quick": _COMPILED,
    "conformance": "k8s/(conformance/|node.py)",
    "datacenters": "datacenters/(?!long/)",
    "datacenters-long": "datacenters/long/",
    "diagnosis": "diagnosis/",
    "docs": "support/agents/processes",
    "e2e": "e2e/",
    "envoy": "envoy/",
    "examples": "manual/(?!test_)",
    "faults": "tools/faults",
    "gateways": "gateways/",
    "instructions": "support/sidecars/",
    "interop": "interop/",
    "k8s": "k8s/(?!long/|conformance/)",
    "k8s-long": "k8s/(long/|node.py)",
    "kernel": "kernel/",
    "migrate": "migrate/",
    "packages": "packages/(?!twin/)",
    "pythons": "mesh/",
    "scripts": "k8s/run",
    "timing": "acceptance/|e2e/test_authors|k8s/(?!conformance/)|packages/",
    "twin": "packages/twin/",
    "workloads-smoke": "packages/test_smoke",
}
SIMULATIONS = {
    "mutants": "tools/mutants",
    "sim-balancer": "sim/test_(ejection_search|excluded_calls)",
    "sim-gossip": "tools/gossip_scenarios",
    "sim-instances": "sim/test_instance_search",
    "sim-slips": "sim/test_slip_search",
    "sim-tenants": "sim/test_(tenant_|withdrawn_access)",
    "soak": "tools/soak",
}
# The prose that jobs read through other programs. The wheel has the README as its description.
_BUILT_PROSE = {
    **dict.fromkeys(("browser", "docs"), r"docs/|examples/|mkdocs\.yml"),
    **dict.fromkeys(
        ("acceptance", "compiled", "conformance", "k8s", "k8s-long", "packages", "pythons", "timing", "twin"),
        r"README\.md",
    ),
}
# Saving the results must not make them outdated, so these two are the inputs of no job.
SAVED_RESULTS, RESULTS_PAGE = ".ci/results.tsv", "docs/reference/test-results.md"

_PROSE = re.compile(r"docs/|mkdocs\.yml|(?!agent/|charts/|mesh/|packaging/).*\.md$")
_PAGE_FOLDERS = ("docs", "docs/*", "examples/*")  # a name may be relative to these
_PAGE_NAME = re.compile(r"[\w./*{}-]+\.md\b")
_REMARK = re.compile(r'^ *""".*?"""|(?:^| )# [^\n]*', re.DOTALL | re.MULTILINE)
_EXAMPLE_READER = "tests/manual/pages.py"  # names the whole manual, but only the callers of `all_examples` read it
_EXAMPLE = re.compile(r"<!-- setup:|```console")  # a page without these adds nothing to `all_examples`
_DATA_READER = "tests/sim/slip_search.py"  # names the whole manual, but uses only the blocks that `_DATA_BLOCK` finds
_DATA_BLOCK = re.compile(r"```(hcl|json|yaml)")
_INPUT_OF_ALL = re.compile(r"\.ci/run|pyproject\.toml|packaging/constraints|tests/tools/job_inputs")
_TEST_FILE = re.compile(r"tests/(.*/)?test_\w+\.py$")
_NAMES_FILES = re.compile(r".*\.py$|.*/bugs\.toml$")
_FROM_IMPORT = re.compile(r"from ([\w.]+) import (\([^)]*|.*)")
_NAME = re.compile(r"""(?:import |-m |["'])([\w./-]+)""")
_FOLDER = re.compile(r'(?:ROOT|parents\[(\d)\])(?: / |, |\.r?glob\()f?"([\w./-]+)')
_RUNS_THE_AGENT = re.compile(r'"-m",\s+"agent"|agent\.cli\.main\b')  # it imports its commands by computed names
_VARIABLE = re.compile(r"""(?:environ(?:\.get\(|\[)\s*["']|getenv\(["']|\$\{)([A-Z][A-Z0-9_]*)""")
_TEST_PREFIXES = ("HYPOTHESIS_", "PYTEST_", "TEST_")
_OPTION_PREFIXES = (*_TEST_PREFIXES, "MAKEFLAGS", "MESH_", "PYTHON")
_NO_OPTIONS = {"GITHUB_STEP_SUMMARY", "PATH", "PWD", "SHELL"}


def _closure(start: Iterable[str], neighbours: Callable[[str], Iterable[str]]) -> set[str]:
    found, new = set(), set(start)
    while new:
        found |= new
        new = {neighbour for path in new for neighbour in neighbours(path)} - found
    return found


def _folders(path: str) -> list[str]:
    """Return the folders that contain a path, the innermost first."""
    return [folder, *_folders(folder)] if (folder := dirname(path)) else []


class Files:
    """The files of a checkout that git does not ignore, whether they are committed or not."""

    def __init__(self, root: Path) -> None:
        command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
        self._texts, self._digests, self._below, self._changed_ns = {}, {}, {}, {}
        self._pages_with_examples, self._pages_with_data = set(), set()
        for path in subprocess.check_output(command, cwd=root, text=True).split("\0"):
            if (file := root / path).is_file() and path not in (SAVED_RESULTS, RESULTS_PAGE):
                self._changed_ns[path] = file.stat().st_mtime_ns
                content = file.read_bytes()
                self._digests[path] = hashlib.sha256(content).hexdigest(), os.access(file, os.X_OK)
                is_code = path.endswith((".py", ".toml")) or content.startswith(b"#!")
                if path.endswith(".md") and _EXAMPLE.search(content.decode(errors="replace")):
                    self._pages_with_examples.add(path)
                if path.endswith(".md") and _DATA_BLOCK.search(content.decode(errors="replace")):
                    self._pages_with_data.add(path)
                self._texts[path] = content.decode(errors="replace") if is_code else ""
                for folder in _folders(path):
                    self._below.setdefault(folder, []).append(path)
        self._prose = self._matching(_PROSE)
        self._named_by, self._pages_of = cache(self._find_named), cache(self._find_pages)
        self.inputs = cache(self._find_inputs)
        self._variables = cache(lambda path: _VARIABLE.findall(self._texts[path]))

    def key(self, job: str, environment: Mapping[str, str]) -> str:
        paths = sorted(self.inputs(job))
        if job in SIMULATIONS:
            names, prefixes = set(), _TEST_PREFIXES
        else:
            names, prefixes = {name for path in paths for name in self._variables(path)} - _NO_OPTIONS, _OPTION_PREFIXES
        options = sorted(item for item in environment.items() if item[0] in names or item[0].startswith(prefixes))
        digests = [(path, self._digests[path]) for path in paths]
        return hashlib.sha256(repr((options, digests)).encode()).hexdigest()[:16]

    def stamp(self, job: str) -> str:
        """Return a hash of the times at which the job's files were last written."""
        times = [self._changed_ns[path] for path in sorted(self.inputs(job))]
        return hashlib.sha256(repr(times).encode()).hexdigest()

    def _find_inputs(self, job: str) -> set[str]:
        if job in SIMULATIONS:
            return self._inputs_of_simulation(job)
        if job not in OWN_TESTS:
            return set(self._texts)
        built_prose = self._matching(_BUILT_PROSE[job]) & self._prose if job in _BUILT_PROSE else set()
        programs = "benchmarks/instructions|packaging" if job == "instructions" else "packaging"
        start = self._matching(f"tests/({OWN_TESTS[job]})|({programs})/.*py$") - self._prose
        marked = set() if job == "timing" else self._marked(job)  # it selects its marker only in its own folders
        reached = _closure(start | marked | built_prose, self._helpers_of)
        suites = {f"tests/{name}" for name in OWN_TESTS}
        suites -= {folder for path in reached for folder in _folders(path)}
        unused = self._matching(_TEST_FILE).union(*(self._below.get(suite, ()) for suite in suites))
        return self._texts.keys() - ((unused | self._prose) - reached)

    def _inputs_of_simulation(self, job: str) -> set[str]:
        reached = _closure(self._matching(f"tests/({SIMULATIONS[job]})"), self._used_by)
        folders = {dirname(path) for path in reached if path.endswith(".py")}
        modules = self._matching(r".*\.py$")
        packages = set(map(dirname, modules))
        for path in self._texts.keys() - modules - self._prose:
            if next((folder for folder in _folders(path) if folder in packages), "") in folders:
                reached.add(path)
        return reached | self._matching(_INPUT_OF_ALL)

    def _matching(self, pattern: str | re.Pattern) -> set[str]:
        return set(filter(re.compile(pattern).match, self._texts))

    def _marked(self, marker: str) -> set[str]:
        """Return the test files that have a marker, or that may get it from a helper or a fixture."""
        modules = self._matching(r"tests/.*\.py$")

        def users(helper: str) -> list[str]:
            return [] if _TEST_FILE.match(helper) else [path for path in modules if helper in self._named_by(path)]

        marking = (path for path in modules if f"mark.{marker}" in self._texts[path])
        return set(filter(_TEST_FILE.match, _closure(marking, users)))

    def _helpers_of(self, path: str) -> list[str]:
        used = self._used_by(path) if path.endswith(".py") else ()
        return [name for name in used if not name.startswith(("agent/", "mesh/"))]

    def _used_by(self, path: str) -> set[str]:
        """Return the files that a file names, singly or by their folder."""
        if not _NAMES_FILES.match(path):
            return set()
        text, parents = self._texts[path], dict(enumerate(_folders(path)))
        folders = ["agent", "mesh"] if _RUNS_THE_AGENT.search(text) else []
        for level, name in _FOLDER.findall(text):
            folders.append(join(parents.get(int(level), ""), name) if level else name)
        used = self._named_by(path).union(*(self._below.get(folder.rstrip("/"), ()) for folder in folders))
        if path == _DATA_READER:
            return (used | self._pages_of(path)) - (self._prose - self._pages_with_data)
        return used - self._prose if path == _EXAMPLE_READER else used | self._pages_of(path)

    def _find_pages(self, path: str) -> set[str]:
        """Return the pages whose paths end with a name in the file's code, and those whose examples it runs."""
        if path.startswith(("agent/", "mesh/")) or not re.search(r"\.md|all_examples", self._texts[path]):
            return set()
        code = _REMARK.sub("", self._texts[path])
        pages = set(self._pages_with_examples) if "all_examples" in code else set()
        for name in _PAGE_NAME.findall(code):
            ending = re.sub(r"\{.*?\}", "*", name).removeprefix("*/").lstrip("./")
            patterns = ["docs/*"] if ending == "*.md" else [ending, *(f"{top}/{ending}" for top in _PAGE_FOLDERS)]
            pages |= {page for page in self._prose for pattern in patterns if fnmatchcase(page, pattern)}
        return pages

    def _find_named(self, path: str) -> set[str]:
        """Return the files that a file imports or names, and those that Python and pytest load before it."""
        text, folders = self._texts[path], ["", *_folders(path)]
        names = {"__init__.py", *_NAME.findall(text), *(["conftest.py"] if _TEST_FILE.match(path) else [])}
        paths = {join(folder, name) for name in names if "." in name or "/" in name for folder in folders}
        for module, imported in _FROM_IMPORT.findall(text):
            names |= {module, *(f"{module}.{name}" for name in re.findall(r"\w+", imported))}
        paths |= {name.replace(".", "/") + end for name in names for end in ("", ".py", "/__init__.py")}
        return self._texts.keys() & paths


def main() -> None:
    parser = argparse.ArgumentParser(description="Print a hash of the inputs of each job.")
    parser.add_argument("jobs", nargs="+", metavar="JOB")
    parser.add_argument("--files", action="store_true", help="print the job's files instead")
    given, files = parser.parse_args(), Files(Path(__file__).parents[2])
    for job in given.jobs:
        print("\n".join(sorted(files.inputs(job))) if given.files else files.key(job, os.environ))


if __name__ == "__main__":
    main()
