"""An API hangs on its pooled connections, and so fails its check. The first finding names the cause."""

import json
import time

import pytest

from tests.acceptance.application import HERE
from tests.acceptance.findings import shown_findings
from tests.acceptance.on_hosts.diagnosis import describe, is_suspect
from tests.acceptance.on_hosts.patroni import PATRONI_ROOT
from tests.packages.machines import mounted
from tests.packages.workload_hosts import workload_hosts, write, write_unit
from tests.support.agents.processes import wait_until

pytestmark = pytest.mark.skipif(not PATRONI_ROOT.exists(), reason="needs root and RabbitMQ: run `.ci/run acceptance`")

POLL_S = 5
PATIENCE_S = 150
STEADY_RUNS = 3  # of `mesh check`
RABBITMQCTL = "mesh service run rabbitmq rabbitmqctl"


def read(host, path):
    token = "--oauth2-bearer $(cat /var/lib/mesh/host-token)"
    return json.loads(host.require(f"curl -fsS {token} '127.0.0.1:8500/v1/mesh/{path}'"))


@pytest.fixture(scope="module")
def hosts():
    with workload_hosts("server1", "db1", root=PATRONI_ROOT) as (server, database):
        write(server, "/etc/hosts", f"127.0.0.1 localhost\n{server.address} {server.name}")
        write(server, "/etc/resolv.conf", "nameserver 127.0.0.1")
        write(server, "/etc/rabbitmq/rabbitmq.conf", "loopback_users = none")
        server.require("mesh service add rabbitmq -unit rabbitmq-server -port 5672 -callers orders")
        server.require("mesh service add rabbitmq -unit epmd && systemctl start --no-block rabbitmq-server")
        write(database, "/etc/postgresql/17/main/pg_hba.conf", "local all all trust\nhost all all all trust")
        database.require("mesh service add pg -unit postgresql@17-main -port 5432 -callers orders")
        database.require("systemctl start postgresql@17-main && psql -U postgres -c 'CREATE TABLE orders (at date)'")
        write_unit(server, "orders", f"ExecStart=python3 {mounted(HERE)}/programs/order_api.py")
        write_unit(server, "shop", "ExecStart=curl -s -m 3 --rate 3/s orders:8000/[1-9999]\nRestart=always")
        server.require("mesh service add orders -unit orders -port 8000 -check /health -callers shop")
        server.require("mesh service add shop -unit shop && systemctl start rabbitmq-server orders")
        server.eventually("mesh service run shop curl -fsS -m 20 orders:8000")
        server.require("systemctl start shop")

        def has_normal():
            sent = [minute["BytesSent"] for minute in read(server, "history?service=rabbitmq")["Minutes"][-3:]]
            return len(sent) == 3 and all(sent)

        wait_until(has_normal, timeout_s=300, interval_s=POLL_S)
        yield server, database


def wait_for_first_finding(host, is_expected):
    """Wait until the first finding has been the expected one in a few runs, while the API's check fails."""
    began, hits = time.monotonic(), []

    def is_steady():
        found = sorted(shown_findings(host.run("mesh check -format=json")[1]), key=lambda finding: finding["Rank"])
        first = found[0]
        print(f"after {time.monotonic() - began:.0f} s: {describe(first)}")
        of_api = [finding for finding in found if finding["Name"] == "orders"]
        assert not any(map(is_suspect, of_api)), found
        hits.append(is_expected(first) and any(finding["Code"] == "instances-critical" for finding in of_api))
        return hits[-STEADY_RUNS:] == [True] * STEADY_RUNS

    wait_until(is_steady, timeout_s=PATIENCE_S, interval_s=POLL_S, why=lambda: json.dumps(read(host, "traffic")))


def test_a_brokers_memory_alarm_names_the_broker(hosts):
    server, _ = hosts
    server.require(f"{RABBITMQCTL} set_vm_memory_high_watermark 0")
    try:
        wait_for_first_finding(server, lambda first: (first["Name"], first["Result"]) == ("rabbitmq", "failure"))
    finally:
        server.require(f"{RABBITMQCTL} set_vm_memory_high_watermark 0.6")
    wait_until(lambda: not read(server, "traffic")["Suspects"], timeout_s=PATIENCE_S, interval_s=POLL_S)


def test_the_loss_of_a_databases_host_names_the_host(hosts):
    server, database = hosts
    database.power_off()
    try:
        wait_for_first_finding(server, lambda first: "db1" in f"{first['Name']} {first['Text']}".split(";")[0])
    finally:
        database.power_on()
