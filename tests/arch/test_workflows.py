"""GitHub's workflows: the actions that they trust, and what a release publishes."""

import json
import os
import re
import shutil
import subprocess
from fnmatch import fnmatch
from pathlib import Path

import pytest
import yaml

from tests.support.host.needs import needs

ROOT = Path(__file__).parents[2]
WORKFLOWS = ROOT / ".github/workflows"
RELEASE = yaml.safe_load((WORKFLOWS / "release.yml").read_text())["jobs"]
PUBLISH = RELEASE["publish"]
BUILT = [f"mesh_1_{cpu}.{kind}" for cpu in ("amd64", "arm64") for kind in ("cdx.json", "deb", "rpm", "tar.gz")]
# Stands in for the programs that call GitHub. It prints its command line, and creates the files that they would.
PROGRAM = """#!/bin/sh
echo "${0##*/} $*"
case "$1 $2" in
    "manifest push") printf sha256:123 >"$5" ;;
    package*) cp "$2/values.yaml" "$8/mesh-$4.tgz" ;;
esac
"""


def test_every_action_is_pinned_to_a_commit():
    used = [one for path in WORKFLOWS.iterdir() for one in re.findall(r"\buses: *(.+)", path.read_text())]
    assert used
    assert [one for one in used if not re.fullmatch(r"\./.+|[\w./-]+@[0-9a-f]{40} # v[\d.]+", one)] == []


@needs("jq")
@pytest.mark.parametrize(("size", "omitted"), [("small", {"chaos-mutants"}), ("full", set())])
def test_a_release_is_published_only_after_every_job_has_passed(tmp_path, size, omitted):
    def called(job):
        return yaml.safe_load((ROOT / job["uses"]).read_text())["jobs"]

    assert "check" in PUBLISH["needs"]
    assert PUBLISH["if"] == RELEASE["check"]["if"] == "github.ref_type == 'tag'"  # `always()` would ignore a failure
    jobs = called(RELEASE["check"])
    assert jobs["check"]["with"]["jobs"] == "${{ needs.list.outputs.jobs }}"
    assert "continue-on-error" not in str(called(jobs["check"]))
    variables = os.environ | {"GITHUB_OUTPUT": f"{tmp_path}/outputs", "TEST_SIZE": size}
    subprocess.run(["bash", "-ec", jobs["list"]["steps"][-1]["run"]], cwd=ROOT, env=variables, check=True)
    listed = json.loads((tmp_path / "outputs").read_text().removeprefix("jobs="))
    assert set(listed) == set(re.findall(r"^job_(\S+)\(\)", (ROOT / ".ci/run").read_text(), re.MULTILINE)) - omitted


def test_a_push_builds_the_tree_once():
    calls = yaml.safe_load((WORKFLOWS / "push.yml").read_text())["jobs"]
    assert calls["check-tree"]["needs"] == "tree"
    assert calls["check-tree"]["with"]["uses-tree"]
    builders = {"compiled", "conformance", "k8s", "k8s-long", "packages", "timing", "twin"}
    assert builders.isdisjoint(json.loads(calls["check"]["with"]["jobs"]))


def test_a_release_publishes_neither_trees_nor_logs():
    def options(action, *jobs):
        return [step["with"] for job in jobs for step in job["steps"] if action in step.get("uses", "")]

    shared = yaml.safe_load((WORKFLOWS / "jobs.yml").read_text())["jobs"]["run"]
    (download,), uploads = options("download-artifact", PUBLISH), options("upload-artifact", shared, RELEASE["build"])
    assert [upload["path"] for upload in uploads if fnmatch(upload["name"], download["pattern"])] == ["dist/mesh_*"]


def publish(folder, tag):
    """Run the shell steps of the job `publish` in a fork. Return the commands that they send to GitHub."""
    for name in ("bin", "dist", "temp", "charts/mesh"):
        (folder / name).mkdir(parents=True)
    shutil.copy(ROOT / "charts/mesh/values.yaml", folder / "charts/mesh")
    for name in ("docker", "gh", "helm", "podman"):
        (folder / "bin" / name).write_text(PROGRAM)
        (folder / "bin" / name).chmod(0o755)
    for name in (*BUILT, "mesh_1_amd64.image.tar", "mesh_1_arm64.image.tar", "../variables"):
        (folder / "dist" / name).touch()
    runner = {
        "PATH": f"{folder}/bin:{os.defpath}",
        "GITHUB_REPOSITORY": "Some-Owner/Our-Mesh",
        "GITHUB_REF_NAME": tag,
        "GITHUB_ENV": f"{folder}/variables",
        "GITHUB_OUTPUT": f"{folder}/outputs",
        "RUNNER_TEMP": f"{folder}/temp",
    }
    commands = ""
    for step in (one for one in PUBLISH["steps"] if "run" in one):
        variables = runner | dict(line.split("=", 1) for line in (folder / "variables").read_text().splitlines())
        cwd = folder / step.get("working-directory", "")
        commands += subprocess.check_output(["bash", "-ec", step["run"]], cwd=cwd, env=variables, text=True)
    return commands


@pytest.mark.parametrize(
    ("version", "chart", "prerelease"), [("1.2.0", "1.2.0", "false"), ("1.2.0rc1", "1.2.0-rc1", "true")]
)
def test_a_fork_publishes_under_its_own_name_and_its_chart_has_its_image(tmp_path, version, chart, prerelease):
    commands, image = publish(tmp_path, f"v{version}"), "ghcr.io/some-owner/our-mesh"
    assert re.findall(r"podman manifest add .*_(\w+)\.image\.tar", commands) == ["amd64", "arm64"]
    assert re.findall(r"podman manifest push .* docker://(.+)", commands) == [f"{image}:{version}"]
    assert f"helm push dist/mesh-{chart}.tgz oci://{image}/charts\n" in commands
    default = yaml.safe_load((tmp_path / f"dist/mesh-{chart}.tgz").read_text())["image"]
    assert (default["repository"], default["tag"]) == (image, version)
    assert f" --prerelease={prerelease} " in commands


def test_the_image_and_every_file_of_a_release_are_attested(tmp_path):
    release = publish(tmp_path, "v1.2.0").partition("gh release create")[2]
    image, files = (step["with"] for step in PUBLISH["steps"] if step.get("uses", "").startswith("actions/attest@"))
    assert image["subject-digest"] == "${{ steps.image.outputs.digest }}"
    assert (tmp_path / "outputs").read_text() == "digest=sha256:123\n"
    attested = set((tmp_path / files["subject-checksums"]).read_text().split()[1::2])
    assert attested == {*BUILT, "mesh-1.2.0.tgz"} == set(re.findall(r" dist/(\S+)", release)) - {"SHA256SUMS"}
    assert PUBLISH["permissions"]["attestations"] == PUBLISH["permissions"]["id-token"] == "write"
