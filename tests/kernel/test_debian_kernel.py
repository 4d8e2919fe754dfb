"""Debian's kernel under qemu, without any `fib` module and with AppArmor enforcing. It boots once, and runs `guest`."""

import compileall
import json
import re
import shutil
import subprocess
from importlib.metadata import distribution

import pytest
from packaging.requirements import Requirement

from tests.packages.machines import DEADLINE_S, ROOT
from tests.support import crashes
from tests.support.crashes.logs import log_file

KERNEL_ROOT, PYTHON = ROOT / ".tools/kernel-root", ROOT / ".tools/kernel-python"
pytestmark = pytest.mark.skipif(not PYTHON.exists(), reason="run `.ci/run kernel`")

UNIT = """[Unit]
DefaultDependencies=no
SuccessAction=reboot-immediate
FailureAction=reboot-immediate
[Service]
ExecStart=/usr/local/bin/python3 /opt/guest.py
StandardOutput=tty
"""


def _dependencies(requirements):
    """Yield the top-level files of the installed distributions that these requirements need."""
    for one in map(Requirement, requirements or ()):
        if one.marker is None or one.marker.evaluate({"extra": ""}):
            found = distribution(one.name)
            yield from {found.locate_file(path.parts[0]) for path in found.files if path.parts[0] != ".."}
            yield from _dependencies(found.requires)


def _build_disk(root, disk):
    subprocess.run(["cp", "-a", f"{KERNEL_ROOT}/.", root], check=True)
    subprocess.run(["cp", "-a", PYTHON / "bin", PYTHON / "lib", root / "usr/local"], check=True)
    for path in (root / "usr/lib/modules").rglob("nft_fib*"):
        path.unlink()
    sources = {
        ROOT / "agent",
        ROOT / "mesh",
        ROOT / "tests/kernel/guest.py",
        *_dependencies(distribution("mesh").requires),
    }
    subprocess.run(["cp", "-a", *sources, root / "opt"], check=True)
    compileall.compile_dir(root / "opt", quiet=1)
    (root / "etc/systemd/system/guest.service").write_text(UNIT)
    subprocess.run(["mke2fs", "-q", "-t", "ext4", "-d", root, disk, "2G"], check=True)
    shutil.rmtree(root)


@pytest.fixture(scope="module")
def seen(tmp_path_factory):
    folder = tmp_path_factory.mktemp("guest")
    disk, console = folder / "disk", folder / "console"
    _build_disk(folder / "root", disk)
    command = [
        *("qemu-system-x86_64", "-nodefaults", "-no-reboot", "-display", "none", "-m", "512"),
        *("-drive", f"file={disk},format=raw,if=none,id=disk,cache=unsafe", "-device", "nvme,drive=disk,serial=1"),
        *("-serial", f"file:{console}", "-kernel", max(KERNEL_ROOT.glob("boot/vmlinuz-*")), "-append"),
        "root=/dev/nvme0n1 rw rootwait console=ttyS0 quiet panic=-1 systemd.unit=guest.service",
    ]
    try:
        subprocess.run(command, check=True, timeout=DEADLINE_S)
    finally:
        disk.unlink()
        crashes.gather(log_file(console))
        print(output := console.read_text(errors="replace"))
    return {key: value for line in re.findall(r"@ (\{.*\})", output) for key, value in json.loads(line).items()}


def test_a_missing_option_is_named(seen):
    for kind in ("pods", "sidecars", "containers", "units"):
        assert "lacks CONFIG_NF_TABLES_INET" in seen[f"{kind} without nf_tables"]
    assert "lacks CONFIG_NFT_SOCKET" in seen["units without nft_socket"]


def test_all_rules_redirect_without_fib_and_only_units_need_the_socket_match(seen):
    assert seen["missing"] == "CONFIG_NFT_FIB_INET"
    assert {seen[f"{kind} without nft_socket"] for kind in ("pods", "sidecars", "containers")} == {"passed"}
    assert seen["units without nft_fib"] == "passed"


def test_a_confined_unit_calls_by_name_and_a_profile_without_the_flag_is_reported(seen):
    assert seen["with the flag"] == ["", "hello"]
    assert "AppArmor profile caller" in seen["without the flag"][0]  # a precaution: this unit works even so
