"""`mesh user`: two commands for the operator, and two for a laptop or a job behind NAT."""

import json
import re
import time
from collections.abc import Iterator

import pytest

from tests.applications.outside import PSQL, Site
from tests.manual.pages import Command, File
from tests.manual.setups import installed
from tests.support.credentials.issuers import jwk, token
from tests.support.host.needs import needs

pytestmark = needs(as_root=True)

ISSUER = "http://127.0.0.1:5557"
QUERY = f"{PSQL} -c 'select 6 * 7'"


def commands(output: str) -> list[str]:
    return [line.strip().replace("COMMAND", QUERY) for line in output.splitlines() if line.startswith("  ")]


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with installed(tmp_path_factory.mktemp("users"), Site.HOSTS) as hosts:
        site = Site(hosts)
        assert "-via NODE" in site.server.run("mesh user add ann -calls db")[1]
        assert "All changes were undone" in site.server.run("mesh user add ann -calls db -via nowhere")[1]
        assert "No users yet" in site.server.require("mesh user list")
        gateway, *site.first_commands = commands(site.server.require("mesh user add ann -calls db -via edge"))
        site.edge.require(gateway)
        discovery = {"issuer": ISSUER, "jwks_uri": f"{ISSUER}/keys"}
        for shell in (site.server, site.laptop):
            shell.require("mkdir -p ci/.well-known; python -m http.server -b 127.0.0.1 -d ci 5557 >ci.log 2>&1 &")
            shell.follow(Command(shell.name, f"curl -fs {ISSUER}"))
        site.server.save(File("server", "ci/.well-known/openid-configuration", json.dumps(discovery)))
        site.server.save(File("server", "ci/keys", json.dumps({"keys": [jwk()]})))
        yield site


def test_an_invitation_works_once_and_the_token_needs_the_laptops_key(site):
    login, run = site.first_commands
    assert site.laptop.require(login) == "Logged in as user:invited/ann\n"
    assert "was used" in site.laptop.run(login)[1]
    assert site.laptop.require(run) == "42\n"
    site.laptop.require("jq 'del(.key)' .config/mesh/context.json >copy.json")
    assert "works only with the key" in site.laptop.run(f"MESH_CONTEXT=copy.json {run}")[1]
    assert "PRIVATE" not in site.laptop.require("mesh context show")
    assert re.search(r"user:invited/ann +db +1 +0 ", site.server.require("mesh user list"))


def test_removal_cuts_connections_and_ends_unused_invitations(site):
    login, run = commands(site.server.require("mesh user add bob@shop.test -calls db"))
    unused, _ = commands(site.server.require("mesh user add bob@shop.test"))
    site.laptop.require(f"{login} && {{ {run.replace('6 * 7', 'pg_sleep(170)')} >sleep.out 2>&1 & }}")
    sleeping = f"{PSQL} -c \"select count(*) from pg_stat_activity where query like 'select pg_sleep%'\""
    site.host.follow(Command("host", sleeping, expected=["1"]))
    site.server.require("mesh user remove bob@shop.test")
    assert site.laptop.run("wait $!")[0] == 2
    assert "new invitation" in site.laptop.require("cat sleep.out")
    assert "was used or has expired" in site.laptop.run(unused)[1]
    assert "bob" not in site.server.require("mesh user list; mesh intention list")


def test_a_client_cannot_add_users_or_read_paths_and_the_port_rejects_ui_links(site):
    assert "Permission denied" in site.edge.run("mesh user add eve -calls db")[1]
    assert "`sudo mesh ui` on a server" in site.edge.require("mesh ui")
    assert '"PathsHidden":true' in site.edge.require("mesh traffic www -format json | jq -c .Routes")
    code = re.search(r"#invitation=(\S+)", site.server.require("mesh ui"))[1]
    assert "not a user's" in site.laptop.run(f"{site.first_commands[0].rpartition(' ')[0]} {code}")[1]


@pytest.mark.parametrize(
    ("platform", "claims"),
    [
        ("github", {"repository_id": "42", "ref": "refs/heads/main", "event_name": "push"}),
        (
            "gitlab",
            {
                "project_id": "42",
                "ref": "main",
                "ref_type": "branch",
                "ref_protected": "true",
                "pipeline_source": "push",
            },
        ),
    ],
)
def test_a_job_logs_in_with_its_id_token(site, platform, claims):
    add = f"mesh user add {platform} -{platform} 42 -issuer {ISSUER}"
    printed = site.server.require(f"{add} -calls db")
    (_, login, run), audience = commands(printed), re.search(r"[\w-]+\.consul", printed)[0]

    def log_in(**changes: str) -> int:
        now_s = int(time.time())
        signed = token(at_s=now_s, iat=now_s, iss=ISSUER, **{"aud": audience, **claims, **changes}).decode()
        site.laptop.save(File("laptop", "ci/token", json.dumps({"value": signed})))
        of_github = f"ACTIONS_ID_TOKEN_REQUEST_URL='{ISSUER}/token?v=2' ACTIONS_ID_TOKEN_REQUEST_TOKEN=x"
        return site.laptop.run(f"MESH_ID_TOKEN={signed} {of_github} {login}")[0]

    assert (log_in(aud="another-cluster"), log_in()) == (1, 0)
    assert site.laptop.require(run) == "42\n"
    assert platform != "github" or f"/token?v=2&audience={audience}" in site.laptop.require("cat ci.log")
    assert "Repeat the flags" in site.server.run(f"mesh user add {platform} -calls db")[1]
    assert "Warning" not in site.server.require(f"{add} -claim environment=prod")
    assert (log_in(), log_in(environment="prod")) == (1, 0)
    site.server.require(f"mesh user remove {platform}")
    assert (site.laptop.run(run)[0], log_in(environment="prod")) == (1, 1)
