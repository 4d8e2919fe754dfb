"""The commands of docs/kubernetes/index.md have the results that the page shows in their comments."""

import re
import subprocess

from tests.k8s.support import PATIENCE_S, ROOT, eventually, kubectl


def test_the_first_page_leads_to_a_canary():
    page = (ROOT / "docs/kubernetes/index.md").read_text()
    _installation, *blocks = re.findall(r"```sh\n(.*?)```", page, re.DOTALL)
    lines = "".join(blocks).splitlines()
    assert any("# api v2" in line for line in lines)
    for line in lines:
        command, _, wanted = line.partition("  # ")

        def run(command=command):
            return subprocess.run(command, shell=True, cwd=ROOT, capture_output=True, text=True, timeout=PATIENCE_S)

        if wanted:
            eventually(run, lambda done, wanted=wanted: wanted in done.stdout + done.stderr)
        else:
            done = run()
            assert not done.returncode, done
    kubectl("delete", "namespace", "sample", "--wait=false")
