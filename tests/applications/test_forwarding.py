"""`mesh forward` and `mesh run` with real clients and servers, from a laptop that reaches only one gateway port."""

import json
import re
import shlex
from collections.abc import Iterator

import pytest

from tests.applications.outside import ANN, GREETER, JOB, PSQL, Outside, outside
from tests.manual.hosts import Shell
from tests.manual.pages import Command
from tests.support.credentials.oidc_provider import needs_oidc_provider
from tests.support.host.needs import needs

pytestmark = [needs_oidc_provider, needs(as_root=True)]


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Outside]:
    with outside(tmp_path_factory.mktemp("forwarding")) as started:
        for source, service in ((JOB, "db"), ("group:sso/dev", "db"), ("group:sso/dev", "www"), (ANN, "greeter")):
            started.server.require(f"mesh intention create {source} {service}")
        yield started


def shows(shell: Shell, command: str, *lines: str) -> None:
    shell.follow(Command(shell.name, command, expected=list(lines)))


def test_the_laptop_reaches_nothing_but_the_gateway(site):
    for address in (f"{site.host.address}/21000", f"{site.server.address}/8300", f"{site.edge.address}/8301"):
        assert site.laptop.run(f"timeout 10 bash -c ': </dev/tcp/{address}'")[0] == 1


def test_a_job_migrates_postgresql_and_the_logs_name_it(site):
    assert site.log_in_job() == f"Logged in as {JOB}\n"
    shows(
        site.laptop,
        f"mesh run -calls db:5432 -- {PSQL} -c 'create table if not exists orders (id int)'",
        "CREATE TABLE",
    )
    assert site.host.require(f"{PSQL} -c 'select count(*) from orders'") == "0\n"
    shows(site.host, "cat /var/log/mesh/access.log", f"...{JOB}...")
    shows(site.edge, """jq -r '.payload | "\\(.auth.user) \\(.request.endpoint)"' audit.json""",
          f"{JOB} /v1/acl/login", f"{JOB} /v1/forward/service/db")  # fmt: skip


def test_a_person_runs_psql_curl_and_a_grpc_client(site):
    assert site.log_in() == f"Logged in as {ANN}, in group:sso/dev, group:sso/ops\n"
    site.server.require("mesh tap -everywhere -service www >tap.out 2>&1 & tap=$!")
    site.laptop.require("mesh forward db:5432 www:8080 greeter:9090 >forward.out 2>&1 & forward=$!")
    try:
        shows(site.laptop, "cat forward.out", f"Forwarding 127.0.0.1:9090 to greeter as {ANN}")
        assert site.laptop.require(f"{PSQL} -c 'select 6 * 7'") == "42\n"
        assert site.laptop.require(f"{GREETER} call 9090") == "hello ann\n"
        assert site.laptop.require("curl -s localhost:8080") == "hello\n"
        assert set(site.laptop.require("ss -Hltn sport = 8080 | awk '{print $4}'").split()) == {
            "127.0.0.1:8080",
            "[::1]:8080",
        }
        shows(site.laptop, f"curl -s localhost:8080 && cat {site.server.home}/tap.out", f"...{ANN}...")
    finally:
        site.server.run("kill $tap")
        assert site.laptop.run("kill $forward; wait $forward")[0] == 0
    shows(site.host, "cat /var/log/mesh/access.log", f"...{ANN}...")
    shows(site.server, "mesh traffic -edges", f"...{ANN}...www...")
    shows(site.server, f"mesh explain -from {ANN} -to www", "...Allowed...group:sso/dev -> www...")


def test_http_permissions_apply_to_a_group(site):
    permissions = [{"Action": "allow", "HTTP": {"PathExact": "/"}}]
    sources = [{"Name": "group:sso/sales", "Permissions": permissions}, {"Name": "group:sso/dev", "Action": "allow"}]
    entry = {"Kind": "service-intentions", "Name": "www", "Sources": [*sources, {"Name": "*", "Action": "allow"}]}
    site.server.require(f"echo {shlex.quote(json.dumps(entry))} | mesh config write -")
    site.log_in("bob")
    curl = "curl -s -w '%{http_code}\\n' -o /dev/null -o /dev/null localhost:8080/ localhost:8080/admin"
    shows(site.laptop, f"mesh run -calls www:8080 -- {curl}", "200", "403")


def test_a_half_closed_connection_gets_its_response(site):
    site.log_in()
    client = (
        "import socket; s = socket.create_connection(('localhost', 8080)); s.sendall(b'GET / HTTP/1.0\\r\\n\\r\\n'); "
        "s.shutdown(socket.SHUT_WR); print(s.makefile().read())"
    )
    shows(site.laptop, f'mesh run -calls www:8080 -- python -c "{client}"', "hello")


@pytest.mark.parametrize(
    ("ending", "reason"),
    [
        ("deny", "may not call db, because of the intention group:sso/ops=>db deny"),
        ("logout", "the login has ended"),
        ("delete", "the login has ended"),
    ],
)
def test_sidecars_cut_open_calls_and_the_command_says_why(site, ending, reason):
    site.log_in()
    site.laptop.require("mesh forward db:5432 greeter:9090 >forward.out 2>&1 & forward=$!")
    sleeping = f"{PSQL} -c \"select count(*) from pg_stat_activity where query like 'select 1 as open%'\""
    streams = "ss -Htn state established sport = 21002 | wc -l"
    try:
        shows(site.laptop, "cat forward.out", "Forwarding...greeter...")
        site.laptop.require(f"(echo 'select 1 as open' \\\\g; sleep 170) | {PSQL} & {GREETER} watch 9090 >ticks 2>&1 &")
        shows(site.host, sleeping, "1")
        shows(site.laptop, "cat ticks", "tick 1")
        site.laptop.require("kill -STOP $forward")  # so that only the sidecars can end the calls
        if ending == "deny":
            site.server.require("mesh intention create -deny group:sso/ops db")
        elif ending == "logout":
            site.laptop.require("mesh logout")
        else:
            token = json.loads((site.laptop.home / ".config/mesh/context.json").read_text())["token"]
            own = json.loads(site.server.require(f"mesh acl token read -self -format json -token {token}"))
            site.server.require(f"mesh acl token delete -accessor-id {own['AccessorID']}")
        shows(site.host, sleeping, "0")
        if ending != "deny":
            shows(site.host, streams, "0")
        site.laptop.require("kill -CONT $forward")
        shows(site.laptop, "cat forward.out", f"...{reason}...")
    finally:
        site.laptop.run("kill -CONT $forward; kill $forward; wait $forward")
        site.server.run("mesh intention delete group:sso/ops db")


def test_an_expired_token_ends_an_open_connection(site):
    site.server.require("mesh intention create user:brief/Shop/web db")
    site.log_in_job("brief")
    status, output = site.laptop.run(f"mesh run -calls db:5432 -- {PSQL} -c 'select pg_sleep(150)'")
    assert (status, "the login has ended" in output) == (2, True), output


def test_a_denial_is_explained_although_the_script_ignores_the_failure(site):
    site.log_in()
    script = shlex.quote(f"{PSQL} -c 'select pg_sleep(149)' || true")
    site.laptop.require(f"mesh run -calls db:5432 -- sh -c {script} >run.out 2>&1 & run=$!")
    try:
        shows(site.host, f'{PSQL} -c "select query from pg_stat_activity"', "select pg_sleep(149)")
        site.server.require(f"mesh intention create -deny {ANN} db")
        assert f"{ANN} may not call db" in site.laptop.require("wait $run && cat run.out")
    finally:
        site.server.run(f"mesh intention delete {ANN} db")


def test_run_passes_signals_and_the_status(site):
    site.log_in_job()
    assert site.laptop.run("mesh run -calls db.default:5432 -- sh -c 'exit 7'")[0] == 7
    assert site.laptop.run("mesh run -calls db:5432 -- sh -c 'kill -9 $$'")[0] == 137
    assert site.laptop.run("mesh run -calls db:5432 -- no-such-program")[0] == 127
    script = "trap 'exit 9' TERM; kill $PPID; while sleep 0.1; do :; done"
    assert site.laptop.run(f"mesh run -calls db:5432 -- sh -c {shlex.quote(script)}")[0] == 9


def test_run_names_a_free_port_and_raises_only_its_own_file_limit(site):
    site.log_in_job()
    limits = "ulimit -n; awk '/open files/ {print ($4 > 256)}' /proc/$PPID/limits"
    script = shlex.quote(f"{PSQL} -p $MESH_UPSTREAM_PORT_DB -c 'select 7'; {limits}")
    assert site.laptop.require(f"(ulimit -Sn 256; mesh run -calls db:0 -- sh -c {script})") == "7\n256\n1\n"


def test_it_continues_with_a_newer_login_of_the_same_user_only(site):
    def log_in_again(name: str) -> None:
        site.laptop.require("cp .config/mesh/context.json former.json")
        site.log_in(name)
        site.laptop.require("MESH_CONTEXT=former.json mesh logout")

    site.host.require("mesh service token db -callers user:sso/bob@shop.test")
    site.log_in()
    site.laptop.require("mesh forward db:5432 >forward.out 2>&1 & forward=$!")
    try:
        shows(site.laptop, "cat forward.out", "Forwarding...")
        log_in_again("ann")
        shows(site.laptop, f"sleep 4; {PSQL} -c 'select 7'", "7")
        log_in_again("bob")
        shows(site.laptop, "cat forward.out", "...the login has ended...")
        shows(site.laptop, f"mesh run -calls db:5433 -- {PSQL} -p 5433 -c 'select 8'", "8")
    finally:
        site.laptop.run("kill $forward; wait $forward")


def test_it_follows_instances_that_come_and_go(site):
    site.log_in()
    site.server.require(f"mesh intention create {ANN} moving && mesh service grant moving=host,edge")
    site.edge.require("mkdir -p www && echo edge >www/index.html; python -m http.server -d www 8080 >www.log 2>&1 &")
    site.host.require("mesh service add moving -port 8080")
    site.laptop.require("mesh forward moving:7000 >forward.out 2>&1 & forward=$!")
    try:
        shows(site.laptop, "curl -s localhost:7000", "hello")
        site.edge.require("mesh service add moving -port 8080")
        site.host.require("mesh service remove moving")
        shows(site.laptop, "for _ in 1 2 3 4 5 6 7 8; do curl -s localhost:7000; done | grep -c edge", "8")
    finally:
        site.laptop.run("kill $forward; wait $forward")


def test_bad_input_is_named_before_the_command_starts(site):
    def error(prefix: str = "", calls: str = "db:5432") -> str:
        status, output = site.laptop.run(f"{prefix} mesh run -calls {calls} -- touch started")
        assert (status, (site.laptop.home / "started").exists()) == (1, False), output
        return output

    site.log_in_job()
    assert f"mesh intention create {JOB} www" in error(calls="www:8080")
    assert "no service named dv" in error(calls="dv:5432")
    assert "no service named db.staging" in error(calls="db.staging:5432")
    assert "such as db:5432" in error(calls="db")
    assert "cannot listen on local port 5432" in error(calls="db:5432 -calls db:5432")
    for offset in ("+30d", "-1d"):
        assert "correct the clock" in error(f"faketime -f {offset}")
    assert "is not a user's" in error(site.operator)
    site.router.require("nft insert rule ip home through tcp dport 8443 reject with tcp reset")
    try:
        assert f"cannot reach the gateway at https://{site.edge.address}:8443" in error()
    finally:
        site.router.require(
            "nft delete rule ip home through $(nft -a list table ip home | grep reset | grep -o 'handle.*')"
        )
    site.laptop.require("mesh logout")
    assert "you are not logged in" in error()
    assert "does not have this fingerprint" in site.laptop.run(re.sub(r"\w{8}$", "00000000", site.context))[1]


def test_the_gateway_publishes_only_the_calls_of_users(site):
    def status(path: str) -> str:
        curl = f"curl -sk --connect-to ::{site.edge.address}:8443 -o /dev/null -w '%{{http_code}}'"
        token = site.operator.partition("=")[2]
        return site.laptop.run(f"{curl} -H 'X-Consul-Token: {token}' 'https://mesh-forward{path}'")[1]

    assert status("/v1/connect/ca/roots") == "200"
    assert {status(f"/v1/connect/ca/roots?{query}") for query in ("index=1", "dc=dc2")} == {"400"}
    closed = "/v1/kv/a", "/v1/acl/tokens", "/v1/agent/connect/ca/leaf/db", "/v1/forward/upstream/db", "/ui/"
    assert set(map(status, closed)) == {"404"}
    blocking = json.dumps({"http_config": {"block_endpoints": ["/v1/connect/ca"]}})
    site.edge.require(f"echo '{blocking}' >/etc/mesh.d/blocking.json && mesh reload")
    try:
        assert status("/v1/connect/ca/roots") == "403"
    finally:
        site.edge.require("rm /etc/mesh.d/blocking.json && mesh reload")


def test_it_works_directly_and_as_consuls_connect_proxy(site):
    edge = site.edge
    site.log_in_job()
    token = json.loads((site.laptop.home / ".config/mesh/context.json").read_text())["token"]
    shows(edge, f"mesh run -token {token} -calls db:5432 -- {PSQL} -c 'select 1'", "1")

    create = "mesh acl token create -format json -service-identity"
    app = json.loads(site.server.require(f"{create} app"))["SecretID"]
    status, output = edge.run(f"mesh connect proxy -token {app} -service www -upstream db:5432")
    assert (status, "service:write" in output) == (1, True), output
    edge.require(f"mesh connect proxy -token {app} -service app -upstream db:5432 >proxy.out 2>&1 & proxy=$!")
    try:
        shows(edge, f"{PSQL} -c 'select 2'; cat proxy.out", "...mesh explain -from app -to db")
        site.server.require("mesh intention create app db")
        shows(edge, f"{PSQL} -c 'select 2' || cat proxy.out", "2")
    finally:
        edge.run("kill $proxy; wait $proxy")
