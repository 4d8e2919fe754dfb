"""Every commit has a version of its own, above the ones before, whatever form its sources come in."""

import os
import re
import runpy
import shutil
import subprocess
import tarfile
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


def git(folder, *arguments, at="2027-01-02T03:04:05+01:00"):
    names = {"GIT_AUTHOR_NAME": "a", "GIT_AUTHOR_EMAIL": "a", "GIT_COMMITTER_NAME": "a", "GIT_COMMITTER_EMAIL": "a"}
    environment = {**os.environ, **names, "GIT_CONFIG_GLOBAL": os.devnull, "GIT_COMMITTER_DATE": at}
    return subprocess.run(["git", "-C", folder, *arguments], check=True, capture_output=True, env=environment).stdout


def version(folder):
    return runpy.run_path(str(folder / "packaging/hatch_version.py"))["version"]()


@pytest.fixture
def sources(tmp_path):
    """A repository with one commit."""
    folder = tmp_path / "sources"
    for name in ("packaging/hatch_version.py", ".gitattributes", "agent/system/built.py"):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, folder / name)
    (folder / "agent/system/built.py").write_text('VERSION = "3.2.0.dev0"')
    script = folder / "packaging/hatch_version.py"
    if not (ROOT / ".git").exists():  # `git archive` has filled in the placeholder
        script.write_text(re.sub(r"(?m)^ARCHIVED = .*", 'ARCHIVED = "$Format:%ct %H %D$"', script.read_text()))
    git(folder, "init")
    git(folder, "add", ".")
    git(folder, "commit", "-m", "one")
    return folder


def test_a_commit_has_its_time_and_name(sources):
    commit = git(sources, "log", "--format=%H").decode()[:8]
    assert version(sources) == f"3.2.0.dev202701020204+g{commit}"


def test_a_commit_has_one_name_however_git_shortens_it(sources):
    """A clone's short names grow with what it holds: pip's own have fewer objects than a checkout."""
    before = version(sources)
    git(sources, "config", "core.abbrev", "20")
    assert version(sources) == before


def test_a_tag_is_the_version(sources):
    git(sources, "tag", "v3.2.0rc1")
    assert version(sources) == "3.2.0rc1"


def test_an_archive_has_the_version_of_its_commit(sources, tmp_path):
    git(sources, "archive", "--prefix=archive/", f"--output={tmp_path}/archive.tar", "HEAD")
    with tarfile.open(tmp_path / "archive.tar") as archive:
        archive.extractall(tmp_path)
    assert version(tmp_path / "archive") == version(sources)


def test_a_copy_in_another_repository_has_the_time_of_its_newest_file(sources, tmp_path):
    shutil.rmtree(sources / ".git")
    os.utime(sources / "agent/system/built.py", (0, 86400 * 366))
    git(tmp_path, "init")
    git(tmp_path, "add", ".")
    git(tmp_path, "commit", "-m", "another project's")
    assert version(sources) == "3.2.0.dev197101020000"
