"""A real Nomad runs the Connect job of the manual's page against a cluster that enforces ACLs."""

import json
import re

import pytest

from tests.manual.pages import DEFAULT_HOST, Command, all_examples
from tests.manual.setups import nomad
from tests.support.agents.processes import wait_until
from tests.support.host.needs import needs

pytestmark = needs("ip", "iptables", "jq", "nomad", "envoy", as_root=True)

CALL_WEB = "nomad alloc exec -i=false -job -group api -task app shop curl -sS -m 5 127.0.0.1:9191"
RETRY_S = 300.0  # a step may wait for Nomad to start three Envoys on a loaded machine


@pytest.fixture(scope="module")
def shell(tmp_path_factory):
    """The host after the page's commands, which include an allowed and a denied call."""
    [example] = [one for one in all_examples() if one.setup == "nomad"]
    with nomad(tmp_path_factory.mktemp("n")) as shells:  # a short path, for Unix sockets
        host = shells[DEFAULT_HOST]
        try:
            for step in example.steps:
                host.perform(step, retry_s=RETRY_S)
        except AssertionError as error:
            error.add_note(host.run("tail -n 40 *.log /var/lib/nomad/alloc/*/alloc/logs/*.stderr.0")[1])
            raise
        yield host


def get(shell, path):
    return json.loads(shell.require(f'curl -sSf -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" 127.0.0.1:8500{path}'))


def test_the_host_has_no_port_of_the_job_and_no_worker(shell):
    sidecars = [one for one in get(shell, "/v1/agent/services").values() if one.get("Kind") == "connect-proxy"]
    listening = set(map(int, re.findall(r":(\d+) ", shell.require("ss -Hltn"))))
    assert len(sidecars) == 2
    assert 8502 in listening
    assert listening.isdisjoint({8080, 9191, *(one["Port"] for one in sidecars)})
    assert get(shell, "/v1/agent/proxy/workers") == []


def test_each_service_has_logged_in_and_has_a_token_for_its_own_name(shell):
    tokens = [one for one in get(shell, "/v1/acl/tokens") if one.get("AuthMethod") == "nomad-workloads"]
    names = {tuple(identity["ServiceName"] for identity in one["ServiceIdentities"]) for one in tokens}
    assert names == {("api",), ("edge",), ("web",)}


def test_the_denied_call_depends_only_on_its_intention(shell):
    shell.require("mesh intention create api web")
    shell.follow(Command(DEFAULT_HOST, CALL_WEB, expected=["This is web"]), retry_s=RETRY_S)
    shell.require("mesh intention delete api web")
    shell.follow(Command(DEFAULT_HOST, CALL_WEB, expected=["curl: (5..."]), retry_s=RETRY_S)


def test_all_envoys_accept_their_configuration(shell):
    def states():
        return [(one["Owner"], one["Serving"], one["Problems"]) for one in get(shell, "/v1/agent/proxy/status")]

    wait_until(lambda: states() == [("external", True, [])] * 3, why=lambda: str(states()))
    assert "Envoy rejected" not in shell.require("cat mesh.log")
