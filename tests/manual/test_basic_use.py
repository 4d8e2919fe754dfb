"""The basic use on a cluster from `mesh init`: each step works, or its error names a command that does."""

import re

import pytest

from tests.manual.setups import installed
from tests.manual.steps import see
from tests.support.host.namespaces import needs_namespaces
from tests.support.host.needs import needs

pytestmark = [pytest.mark.examples, needs_namespaces, needs("curl")]

API = "127.0.0.1:8500/v1"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with installed(tmp_path_factory.mktemp("m"), ("server", "host", "new")) as shells:
        shells["host"].require(shells["server"].require("mesh init").splitlines()[-1])
        yield tuple(shells.values())


def advised_curl(shell, request):
    """Obtain the token that a request's denial names, and return the command that sends it."""
    obtain, curl = re.search("`(token=.*)`.*as in: (.*)", shell.require(request)).groups()
    shell.require(obtain)
    return curl


def test_an_agent_with_only_a_seed_address_is_sent_to_a_join_token(cluster):
    server, _, new = cluster
    new.require(f"mesh agent -data-dir data -retry-join {server.address} >agent.log 2>&1 & agent=$!")
    for command in ("cat agent.log", "mesh check"):
        see(new, command, "...restart this agent with the -join-token that `mesh join-token create` prints on a server")
    new.require("kill $agent; wait $agent")
    token = server.require("mesh join-token create").strip()
    new.require(f"mesh agent -data-dir data -retry-join {server.address} -join-token {token} >agent.log 2>&1 &")
    see(new, "mesh catalog nodes", "new ...")


@pytest.mark.parametrize(
    ("name", "token"),
    [("cart", ""), ("till", "$(cat /var/lib/mesh/host-token)"), ("shop", "$(mesh service token other)")],
)
def test_a_denied_registration_names_the_command_that_registers_it_on_this_host(cluster, name, token):
    _, host, _ = cluster
    request = f"""-X PUT -d '{{"Name":"{name}","Port":8080}}' {API}/agent/service/register"""
    curl = advised_curl(host, f'curl -s -H "X-Consul-Token: {token}" {request}')
    host.require(f"{curl} -sf {request}")
    assert host.address in host.require(f"{curl} -sf {API}/catalog/service/{name}")


def test_reads_without_a_token_name_one_and_a_grant_names_its_host(cluster):
    server, host, _ = cluster
    for shell in (server, host):
        for path in ("catalog/services", "catalog/nodes", "health/service/consul", "health/service/absent"):
            assert re.search("Warning: 299 .*`mesh service token NAME`", shell.require(f"curl -si {API}/{path}"))
        curl = advised_curl(shell, f"curl -s {API}/agent/self")
        assert "Warning" not in shell.require(f"{curl} -sfi {API}/catalog/service/absent")
    token = host.require("mesh service token job 2>/dev/null").strip()
    write = f"curl -s -X PUT --oauth2-bearer {token} {API}/kv/job"
    server.require(re.search("To grant it: (.*)\n.*as root on a server", host.require(write))[1])
    see(host, write, "true")


def test_a_failed_command_leaves_no_claim(cluster):
    server, host, _ = cluster
    server.require("mesh service add blog -port 8000")
    host.require("mesh service add web -port 8000")
    before = server.require("mesh service list")
    for command, outcome in (
        ("mesh expose web -host shop.example -port 80=8301", "Nothing was changed"),
        ("mesh expose blog -host shop.example", "All changes were undone"),
        ("echo { >/etc/mesh.d/broken.json; mesh service add db -port 5432 -callers web", "All changes were undone"),
    ):
        status, output = host.run(command)
        host.require("rm -f /etc/mesh.d/broken.json")
        assert (status, outcome in output) == (1, True), output
        assert server.require("mesh service list") == before
