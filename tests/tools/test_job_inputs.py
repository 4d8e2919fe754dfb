"""The changes that void the recorded pass of a CI job."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.host.needs import needs_history
from tests.tools.job_inputs import OWN_TESTS, SIMULATIONS, Files

pytestmark = [pytest.mark.slow, pytest.mark.extended, needs_history]

ROOT = Path(__file__).parents[2]
MARK = "pytest.mark"  # with a suite's name after it, this file would be an input of that suite
SUITES = {"e2e", "envoy", "k8s", "packages"}
JOBS = {*SUITES, "soak", "unlisted"}
# Each file's content, and the listed jobs that use the file.
SAMPLE = {
    "CHANGELOG.md": ("", set()),
    "README.md": ("", {"k8s", "packages"}),
    "docs/glossary.md": ("", set()),
    "docs/guide.md": ("<!-- setup: package -->", {"packages"}),
    "docs/kubernetes/install.md": ("", {"k8s"}),
    "docs/limits.md": ("", {"soak"}),
    "docs/logins.md": ("", {"e2e", "envoy"}),
    "examples/raft/peers.json": ("", JOBS),
    "mesh/gossip/node.py": ("", SUITES),
    "mesh/raft/__init__.py": ("", JOBS),
    "mesh/raft/data/table.json": ("", JOBS),
    "mesh/raft/log.py": ("def read():\n    import mesh.wire", JOBS),
    "mesh/wire.py": ("", JOBS),
    "pyproject.toml": ("", JOBS),
    "tests/agent/test_marked.py": (f"@{MARK}.e2e", {"e2e"}),
    "tests/agent/test_named.py": ("", {"k8s"}),
    "tests/agent/test_plain.py": ("", set()),
    "tests/browser/pages/index.html": ("", {"k8s"}),
    "tests/e2e/calls/conftest.py": ("from tests.support.proxies import proxies", {"e2e", "envoy"}),
    "tests/e2e/calls/test_calls.py": ('os.environ.get("ROUNDS"), f"cat {ROOT}/docs/logins.md"', {"e2e", "envoy"}),
    "tests/k8s/test_manual.py": ('"""See docs/glossary.md."""\nblocks_of("install.md")  # as CHANGELOG.md', {"k8s"}),
    "tests/k8s/test_named.py": ('"tests/agent/test_named.py", Path(__file__).parents[1] / "browser/pages"', {"k8s"}),
    "tests/k8s/test_pods.py": ("from tests.packages import hosts", {"k8s"}),
    "tests/manual/pages.py": ('def all_examples(): (ROOT / "docs").rglob("*.md")', SUITES),
    "tests/packages/hosts.py": ("", {"k8s", "packages"}),
    "tests/packages/stack.yaml": ("", {"k8s", "packages"}),
    "tests/packages/test_hosts.py": ("from tests.manual.pages import all_examples", {"packages"}),
    "tests/released/1/state.json": ("", SUITES),
    "tests/support/proxies.py": (f"{MARK}.envoy", SUITES),
    "tests/tools/soak.py": ('from mesh.raft import (\n    log,\n)\nopen("docs/limits.md"), ROOT / "examples"', JOBS),
}


@pytest.fixture
def sample(tmp_path):
    subprocess.run(["git", "init", "-q", tmp_path], check=True)
    for path, (text, _) in SAMPLE.items():
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).write_text(text)
    return tmp_path


@pytest.fixture(scope="module")
def checkout():
    return Files(ROOT)


def keys(root, **variables):
    files = Files(root)
    return {(job, files.key(job, variables)) for job in JOBS}


@pytest.mark.parametrize("path", SAMPLE)
def test_an_edit_a_new_mode_and_a_removal_void_only_the_jobs_that_use_the_file(sample, path):
    file, (text, users) = sample / path, SAMPLE[path]
    for change in (lambda: file.write_text(f"{text}\n"), lambda: file.chmod(0o755), file.unlink):
        before = keys(sample)
        change()
        assert {job for job, _ in keys(sample) - before} == {*users, "unlisted"}


@pytest.mark.parametrize(
    ("name", "users"),
    [
        *((name, JOBS) for name in ("TEST_SEED", "TEST_SIZE", "PYTEST_ADDOPTS")),
        ("MESH_OPTIMIZE", JOBS - {"soak"}),
        ("ROUNDS", {"e2e", "envoy", "unlisted"}),
        ("SSH_TTY", set()),
    ],
)
def test_a_variable_voids_the_jobs_that_read_it(sample, name, users):
    assert {job for job, _ in keys(sample, **{name: "2"}) - keys(sample)} == users


@pytest.mark.parametrize(
    ("path", "users"),
    [
        ("packages/twin/test_twin", {"timing", "twin"}),
        ("k8s/long/test_upgrade", {"k8s-long", "timing"}),
        ("agent/server/raft/test_store", {"interop", "mutants"}),
        ("gateways/test_login", {"gateways", "envoy"}),
        ("manual/test_examples", {"examples"}),
        ("sim/test_tenant_egress", {"sim-tenants"}),
    ],
)
def test_a_real_test_file_is_an_input_of_only_its_jobs(checkout, path, users):
    assert {job for job in OWN_TESTS | SIMULATIONS if f"tests/{path}.py" in checkout.inputs(job)} == users


@pytest.mark.parametrize(
    ("path", "users"),
    [
        ("CHANGELOG.md", set()),
        ("docs/concepts/glossary.md", {"browser", "docs"}),
        ("docs/kubernetes/canaries.md", {"acceptance", "browser", "docs", "k8s", "sim-slips", "timing"}),
        ("docs/tutorial/compose.md", {"browser", "docs", "envoy", "examples", "packages", "sim-slips", "timing"}),
    ],
)
def test_a_real_page_is_an_input_of_only_the_jobs_that_read_it(checkout, path, users):
    assert {job for job in OWN_TESTS | SIMULATIONS if path in checkout.inputs(job)} == users


@pytest.mark.parametrize("job", OWN_TESTS | SIMULATIONS)
def test_the_paths_in_the_command_of_a_job_are_inputs(checkout, job):
    script = (ROOT / ".ci/run").read_text()
    functions = dict(re.findall(r"\n([\w-]+)\(\) {( [^\n]*; }|.*?\n})", script, re.DOTALL))
    body = functions.get(f"job_{job}") or functions[f"part_{job}"]
    body += "".join(functions.get(name, "") for name in re.findall(r"test_\w+", body))
    words = " ".join(re.findall(r"[ (](tests/[\w/.,*{}]+)", body))
    paths = subprocess.check_output(["bash", "-c", f"git ls-files .ci/run {words}"], cwd=ROOT, text=True).split()
    ignored = tuple(re.findall(r"--ignore=(\S+)", body))
    assert {path for path in paths if not path.startswith(ignored)} <= checkout.inputs(job)


@pytest.mark.parametrize("job", SIMULATIONS)
def test_every_module_that_a_simulation_loads_is_an_input(checkout, job):
    inputs = checkout.inputs(job)
    programs = [path for path in inputs if re.match(r"tests/(tools/(?!job_inputs)|.*/test_|.*conftest).*\.py$", path)]
    modules = ", ".join(path.removesuffix(".py").replace("/", ".") for path in programs)
    script = f"import sys, {modules}\nfor module in [*sys.modules.values()]: print(getattr(module, '__file__', ''))"
    printed = subprocess.check_output([sys.executable, "-c", script], cwd=ROOT, text=True)
    loaded = set(re.findall(rf"{re.escape(str(ROOT))}/(\w.*)", printed))
    assert "mesh/__init__.py" in loaded
    assert loaded <= inputs
