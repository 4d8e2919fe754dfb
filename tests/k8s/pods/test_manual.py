"""The commands of the manual's pages have the results that they show in their comments."""

import re
import subprocess

from tests.k8s.pods.traffic import catalog_pods
from tests.k8s.support import PATIENCE_S, ROOT, eventually, kubectl


def blocks_of(page):
    return re.findall(r"```sh\n(.*?)```", (ROOT / "docs/kubernetes" / page).read_text(), re.DOTALL)


def test_the_first_page_leads_to_a_canary():
    _installation, *blocks = blocks_of("index.md")
    assert "# api v2" in "".join(blocks)
    run_blocks(blocks)
    kubectl("delete", "namespace", "sample", "--wait=false")


def test_a_previewed_node_port_is_opened():
    run_blocks(blocks_of("differences.md"))
    eventually(lambda: catalog_pods("hello_hello"))
    run_blocks([blocks_of("differences.md")[-1].splitlines()[-1]])  # now that the pod has joined
    kubectl("delete", "namespace", "hello", "--wait=false")


def run_blocks(blocks):
    for line in "".join(blocks).splitlines():
        command, _, wanted = line.partition("  # ")

        def run(command=command):
            return subprocess.run(command, shell=True, cwd=ROOT, capture_output=True, text=True, timeout=PATIENCE_S)

        if wanted:
            eventually(run, lambda done, wanted=wanted: wanted in done.stdout + done.stderr)
        else:
            done = run()
            assert not done.returncode, done
