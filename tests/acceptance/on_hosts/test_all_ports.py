"""Patroni, RabbitMQ and Gitea as units: a scan from outside finds only the open port, and the clusters keep working."""

import json
import re

import pytest

from tests.acceptance.on_hosts.patroni import PATRONI_ROOT, POLICY, patroni_config
from tests.packages.twin.deployment import concurrently
from tests.packages.workload_hosts import workload_hosts, write, write_unit
from tests.support.host.needs import needs_packages

pytestmark = needs_packages

GIT_SSH = 2222
SCAN = """
import socket, sys
def is_open(port):
    with socket.socket(socket.AF_INET6 if ":" in sys.argv[1] else socket.AF_INET) as sock:
        sock.settimeout(5)
        return sock.connect_ex((sys.argv[1], port)) == 0
print(*filter(is_open, range(1, 65536)))
"""
RABBITMQ = """loopback_users = none
cluster_formation.peer_discovery_backend = classic_config
cluster_formation.classic_config.nodes.1 = rabbit@db1
cluster_formation.classic_config.nodes.2 = rabbit@db2"""
GITEA = f"""WORK_PATH = /var/lib/gitea
[server]
HTTP_PORT = 3000
START_SSH_SERVER = true
SSH_PORT = {GIT_SSH}
OFFLINE_MODE = true
[database]
DB_TYPE = postgres
HOST = primary.pg.virtual.consul:5432
NAME = postgres
USER = postgres
[security]
INSTALL_LOCK = true
[cron.update_checker]
ENABLED = false"""
# Publishes a message at one broker, and prints it from the other.
QUEUE = """
import pika, sys
first, second = (pika.BlockingConnection(pika.ConnectionParameters(host)).channel() for host in sys.argv[1:])
first.queue_declare("orders"), first.confirm_delivery(), first.basic_publish("", "orders", "an order")
print(next(second.consume("orders", auto_ack=True, inactivity_timeout=20))[2].decode())
"""
PATRONICTL = "mesh service run pg patronictl -c /etc/patroni/pg.yml"


def ipv6_of(host):
    return f"fd00:78::{host.address.rpartition('.')[2]}"


def deploy(server, members):
    write(server, "policy.hcl", POLICY.replace("SCOPE", "pg"))
    server.require("mesh acl policy create -name pg -rules @policy.hcl")
    token = json.loads(server.require("mesh acl token create -policy-name pg -format json"))["SecretID"]
    for host in members:
        write(host, "/etc/patroni/pg.yml", json.dumps(patroni_config("pg", host, token)))
        write(host, "/etc/rabbitmq/rabbitmq.conf", RABBITMQ)
        write(host, "/etc/rabbitmq/enabled_plugins", "[rabbitmq_management,rabbitmq_prometheus].")
        host.require("install -o rabbitmq -m 400 <(printf cookie) /var/lib/rabbitmq/.erlang.cookie")
        host.require("mesh service add pg -unit patroni@pg -port 5432 -callers pg,gitea,app")
        flags = "-port 5672 -callers app -port-callers 15692=prometheus"
        host.require(f"mesh service add rabbitmq -unit rabbitmq-server {flags} && mesh service add rabbitmq -unit epmd")
    concurrently(lambda host: host.require("systemctl start patroni@pg rabbitmq-server"), members)
    server.require("useradd --system --home-dir /var/lib/gitea git && install -o git -d /var/lib/gitea")
    write(server, "/var/lib/gitea/app.ini", GITEA)
    write_unit(server, "gitea", "User=git\nExecStart=gitea web --config /var/lib/gitea/app.ini")
    server.require("chown git /var/lib/gitea/app.ini")
    server.require(f"mesh service add gitea -unit gitea -port 3000 -callers app -open-port {GIT_SSH}")
    server.eventually("mesh service run gitea pg_isready -h primary.pg.virtual.consul")
    server.require("systemctl start gitea")
    server.eventually("mesh service run app curl -fsS -m 10 gitea:3000/api/healthz")


@pytest.fixture(scope="module")
def hosts():
    with workload_hosts("server1", "db1", "db2", root=PATRONI_ROOT, without_mesh=["outside"]) as started:
        for host in started:
            write(
                host,
                "/etc/hosts",
                "\n".join(["127.0.0.1 localhost", *(f"{one.address} {one.name}" for one in started)]),
            )
            write(host, "/etc/resolv.conf", "nameserver 127.0.0.1")
            device = host.require(f"ip -o address show to {host.address} | cut -d' ' -f2")
            host.require(f"ip address add {ipv6_of(host)}/64 dev {device} nodad")
        deploy(started[0], started[1:3])
        yield started


def on_network(host, is_of_mesh):
    """Return the ports at which either Mesh's own processes or the others listen, except on loopback."""
    rows = (line.split() for line in host.require("ss -Hltn --cgroup").splitlines())
    public = (row for row in rows if not re.match(r"127\.|\[::1\]", row[3]))
    return {int(row[3].rpartition(":")[2]) for row in public if row[-1].endswith("/mesh.service") == is_of_mesh}


def wait_for_replication(host):
    """Return the names of the primary's host and of the replica's."""
    members = json.loads(host.eventually(f"{PATRONICTL} list -f json 2>/dev/null", '"streaming"'))
    return [member["Member"] for member in sorted(members, key=lambda member: member["Role"] != "Leader")]


def test_a_scan_finds_only_the_port_that_was_named_as_open(hosts):
    server, *members, outside = hosts
    write(outside, "scan.py", SCAN)
    expected = dict.fromkeys(members, (4369, 5432, 5672, 8008, 15672, 15692, 25672)) | {server: (3000, GIT_SSH)}

    def scan(host):
        listening, own = on_network(host, is_of_mesh=False), on_network(host, is_of_mesh=True)
        assert listening >= {*expected[host]}
        for address in (host.address, ipv6_of(host)):
            found = {*map(int, outside.require(f"python3 scan.py {address}").split())} - own
            print(f"{host.name} listens on {sorted(listening)}; open at {address}: {sorted(found)}")
            assert found == ({GIT_SSH} if host is server else set())

    concurrently(scan, expected)
    assert outside.require(f"head -c 7 </dev/tcp/{server.address}/{GIT_SSH}") == "SSH-2.0"


def test_the_brokers_form_a_cluster_and_admit_only_the_scraper_to_their_metrics(hosts):
    server, db1, db2, _ = hosts
    status = db1.require("mesh service run rabbitmq rabbitmqctl cluster_status --formatter json 2>/dev/null")
    assert sorted(json.loads(status)["running_nodes"]) == ["rabbit@db1", "rabbit@db2"]
    write(server, "queue_client.py", QUEUE)
    server.eventually(f"mesh service run app python3 queue_client.py {db1.address} {db2.address}", "an order")
    server.eventually("mesh service run prometheus curl -fsS -m 20 db2:15692/metrics", "rabbitmq_build_info")
    for service, port in (("prometheus", 15672), ("app", 15672), ("app", 15692), ("app", 8008)):
        assert server.run(f"mesh service run {service} curl -sS -m 20 db2:{port}")[0] == 7


def test_rows_replicate_before_and_after_a_switchover(hosts):
    server, db1, *_ = hosts
    psql = "mesh service run app psql -U postgres -At -h {} -c '{}' 2>/dev/null"
    for number in (1, 2):
        primary, replica = wait_for_replication(db1)
        server.eventually(psql.format(primary, f"INSERT INTO orders VALUES ({number})"))
        server.eventually(psql.format(replica, "SELECT max(published) FROM orders"), str(number))
        assert "Successfully switched over" in db1.require(f"{PATRONICTL} switchover --candidate {replica} --force")
        assert wait_for_replication(db1) == [replica, primary]
    server.eventually("mesh service run app curl -fsS -m 10 gitea:3000/api/healthz")
