"""Consul's provider for Terraform, run by OpenTofu against a cluster that is closed to who has no token."""

import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.agents.processes import AgentProcess, wait_until
from tests.support.credentials.issuers import pem

pytestmark = pytest.mark.extended

_HERE = Path(__file__).parent
_TERRAFORM = _HERE.parents[1] / ".tools/terraform"
_TOFU = _TERRAFORM / "bin" / "tofu"
ROOT = "root"
ACL = {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": ROOT}}
RULES = """
acl = "write"
mesh = "write"
operator = "write"
key_prefix "" { policy = "write" }
node_prefix "" { policy = "write" }
query_prefix "" { policy = "write" }
service_prefix "" { policy = "write" intentions = "write" }
session_prefix "" { policy = "write" }
"""
# No provider is looked for anywhere else.
SETTINGS = 'provider_installation {{ filesystem_mirror {{ path = "{}/plugins" }} }}\ndisable_checkpoint = true\n'


@pytest.mark.skipif(not _TOFU.exists(), reason="needs `.ci/install terraform`")
def test_terraform_creates_each_resource_and_finds_no_drift(tmp_path: Path) -> None:
    agent = AgentProcess("dev", tmp_path, "-dev", settings={"acl": ACL})
    agent.start()
    try:
        wait_until(lambda: b"Accessor" in agent.get(f"/v1/acl/token/self?token={ROOT}"), why=agent.log.read_text)
        agent.put(f"/v1/acl/policy?token={ROOT}", {"Name": "terraform", "Rules": RULES})
        token = agent.put(f"/v1/acl/token?token={ROOT}", {"Policies": [{"Name": "terraform"}]})
        shutil.copy(_HERE / "terraform" / "main.tf", tmp_path)
        (tmp_path / "settings").write_text(SETTINGS.format(_TERRAFORM))
        environment = os.environ | {
            "CONSUL_HTTP_ADDR": agent.url,
            "CONSUL_HTTP_TOKEN": json.loads(token)["SecretID"],
            "TF_CLI_CONFIG_FILE": str(tmp_path / "settings"),
            "TF_VAR_public_key": pem(),
        }

        def terraform(*args: str, status: int = 0) -> str:
            command = [str(_TOFU), *args, "-input=false", "-no-color"]
            done = subprocess.run(
                command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=120, check=False
            )
            assert done.returncode == status, done.stdout + done.stderr
            return done.stdout

        terraform("init")
        assert 'size = "small"' in terraform("apply", "-auto-approve")
        terraform("plan", "-detailed-exitcode")  # 2: something differs
        terraform("destroy", "-auto-approve")
    finally:
        agent.kill()
