"""Three servers and three hosts, from clean Debian roots to an HTTPS call, with the commands of the manual."""

import http.client
import json
import re
import ssl
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial

import pytest

from tests.packages.machines import DEADLINE_S, machines
from tests.packages.repeated_calls import get, repeating
from tests.support.agents.processes import wait_until

SERVERS, HOSTS = ("server1", "server2", "server3"), ("host1", "host2", "host3")
INSTALL = "apt-get install --yes --quiet=2 --allow-downgrades"
STATUS = "curl -s -m 30 -o /dev/null -w '%{http_code}\\n'"
# The applications listen on loopback. `web` returns the response of `api`, and does not retry.
WEB = "listen 127.0.0.1:8000; location / { proxy_pass http://127.0.0.1:9001; proxy_http_version 1.1; }"
APPLICATIONS = {"host1": WEB, "host2": 'listen 127.0.0.1:8001; return 200 "hello from api\\n";', "host3": WEB}
WORKERS = "pgrep --full '[a]gent.dataplane.worker'"


class Cluster(dict):
    """The hosts by name. `type` runs one of the operator's commands, and records it."""

    def __init__(self, hosts):
        super().__init__(hosts)
        self.commands = []

    def type(self, name, command):
        began = time.monotonic()
        output = self[name].require(command)
        self.commands.append(command)
        output = re.sub(r"\(Reading database.*\n", "", output)
        print(f"{name}$ {command}\n{output}\n[{time.monotonic() - began:.1f} s]\n")
        return output


def prepare(cluster):
    """Start the applications and create the site's certificate, which the operator has before Mesh."""
    for machine in cluster.values():
        machine.require("! compgen -c | grep -E '^(python|gcc|cc$|clang)'")
    for name, server in APPLICATIONS.items():
        site = "/etc/nginx/sites-enabled/default"
        cluster[name].require(f"echo 'server {{ {server} }}' >{site}; systemctl start nginx")
    cluster["host3"].require(
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -keyout shop.key -out shop.crt "
        "-subj /CN=shop.example -addext subjectAltName=DNS:shop.example"
    )
    certificate = cluster["host3"].require("cat shop.crt")
    cluster["outside"].require(
        f"echo '{certificate}' >shop.crt; echo {cluster['host3'].address} shop.example >>/etc/hosts"
    )


@pytest.fixture(scope="module")
def cluster(packages):
    with machines((*SERVERS, *HOSTS, "outside"), packages) as started:
        cluster = Cluster(started)
        prepare(cluster)

        def read_without_token(name):
            with closing(http.client.HTTPConnection("127.0.0.1", 8500)) as connection:
                return get(cluster[name], connection, "/v1/kv/key")[0]

        readers = [partial(read_without_token, name) for name in ("server1", "server2", "host1")]
        with repeating(*readers) as cluster.without_token:
            install = partial(cluster.type, command=f"{INSTALL} /packages/mesh_*.deb")
            install("server1")  # alone, so that the transcript shows how long one installation takes
            with ThreadPoolExecutor(len(cluster)) as pool:
                list(pool.map(install, (*SERVERS[1:], *HOSTS)))
            as_server, as_host = re.findall(r"mesh join mesh1\..*", cluster.type("server1", "mesh init"))
            for name in (*SERVERS[1:], *HOSTS):
                cluster.type(name, as_server if name in SERVERS else as_host)
        cluster.type("host2", "mesh service add api -port 8001 -callers web")
        cluster.type("server1", "mesh service grant web=host1,host3")
        for name in ("host1", "host3"):
            cluster.type(name, "mesh service add web -port 8000 -calls api:9001")
        cluster.type("host3", "mesh expose web -host shop.example -cert shop.crt -key shop.key")
        call = "curl -sS --cacert shop.crt https://shop.example"
        print(f"outside$ {call}\n{cluster['outside'].eventually(call, 'hello from api')}\n")
        yield cluster


def test_two_commands_for_each_host_and_five_more_give_a_cluster_without_warnings(cluster):
    assert len(cluster.commands) == 2 * len(SERVERS + HOSTS) + 5
    cluster["server1"].require("mesh snapshot key -confirm")
    # The kernel, and so the clock's synchronization, belongs to the machine that runs the tests.
    for name in (*SERVERS, *HOSTS):
        problems = []

        def is_clean(machine=cluster[name], problems=problems):
            findings = json.loads(machine.run("mesh check -format=json")[1])["Findings"]
            problems[:] = [
                one for one in findings if one["Result"] in ("warning", "failure") and one["Name"] != "clock"
            ]
            return not problems

        wait_until(is_clean, timeout_s=DEADLINE_S / 4, why=problems.__repr__)
    for command in ("mesh status", "mesh check"):
        print(f"server1$ {command}\n{cluster['server1'].require(command)}\n")


def test_a_caller_without_a_token_gets_nothing_from_the_first_start(cluster):
    assert 403 in cluster.without_token
    assert cluster.without_token.keys().isdisjoint({200, 404}), cluster.without_token
    for name in ("server1", "host1"):
        api = "127.0.0.1:8500/v1"
        assert cluster[name].require(f"{STATUS} -X PUT -d value {api}/kv/key") == "403"
        assert cluster[name].require(f"{STATUS} -X PUT {api}/acl/bootstrap") == "403"
        assert json.loads(cluster[name].require(f"curl -s {api}/catalog/services")) == {}
        status, output = cluster[name].run("runuser -u nobody -- mesh kv get key")
        assert (status, "Permission denied" in output) == (1, True), output
    assert cluster["outside"].run(f"{STATUS} {cluster['server1'].address}:8500/v1/status/leader")[1] == "000"


def test_a_host_without_a_join_token_does_not_become_a_member(cluster):
    outside, server = cluster["outside"], cluster["server1"]
    outside.require(f"{INSTALL} /packages/mesh_*.deb")
    agent = f"mesh agent -data-dir /tmp/data -bind {outside.address} -retry-join {server.address}"
    outside.require(f"systemd-run --unit=stranger {agent}")
    try:
        outside.eventually("mesh members")
        assert outside.run(f"mesh join {server.address}")[0]
        assert "server1" not in outside.require("mesh members")
        assert outside.run(f"{STATUS} 127.0.0.1:8500/v1/catalog/nodes")[1] != "200"
        assert "outside" not in server.require("mesh members; mesh catalog nodes")
    finally:
        outside.require("systemctl stop stranger")


def test_a_revoked_service_stops_until_it_is_granted_and_added_again(cluster):
    host, server = cluster["host3"], cluster["server1"]
    host.require("mesh service add batch -calls api:9003")
    try:
        server.require("mesh service revoke batch=host3")
        host.eventually("mesh check || true", "its name was revoked from this host")
        host.eventually("! curl -s 127.0.0.1:9003")
        server.require("mesh service grant batch=host3")
        host.require("mesh service add batch -calls api:9003")
        host.eventually("curl -s 127.0.0.1:9003", "RBAC: access denied")
    finally:
        host.require("mesh service remove batch")


def test_a_service_without_an_intention_is_denied(cluster):
    host = cluster["host3"]
    host.require("mesh service add job -calls api:9002")
    try:
        host.eventually("curl -s 127.0.0.1:9002", "RBAC: access denied")
    finally:
        host.require("mesh service remove job")


@pytest.mark.parametrize("name", HOSTS)
def test_an_upgrade_and_a_downgrade_under_load_fail_no_request(cluster, name):
    machine, outside = cluster[name], cluster["outside"]
    context = ssl.create_default_context(cadata=outside.require("cat shop.crt"))

    def connect():
        connection = http.client.HTTPSConnection("shop.example", context=context, timeout=60)
        connection._create_connection = lambda *_: outside.network.connect(cluster["host3"].address, 443)
        return connection

    def on_a_new_connection():
        with closing(connect()) as connection:
            return get(outside, connection)

    with closing(connect()) as kept, repeating(on_a_new_connection, lambda: get(outside, kept)) as results:
        for folder in ("/packages/next", "/packages"):
            before = machine.require(WORKERS).split()
            machine.require(f"{INSTALL} {folder}/mesh_*.deb")
            version = machine.require("cat /usr/lib/mesh/current/VERSION").partition("+")[0]
            cluster["server1"].eventually(f"mesh members | grep {name}", version)
            machine.eventually(f"! ps -p {','.join(before)}")
            served = results.total()
            wait_until(lambda served=served: results.total() > served + 50, timeout_s=DEADLINE_S)
    print(results)
    assert results.keys() == {(200, "hello from api\n")}
