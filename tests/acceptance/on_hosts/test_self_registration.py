"""Three applications that register themselves and call each other in a ring, with an instance on each host.

`invoices` uses Spring Cloud Consul, `taxes` Consul's Go client, and `rates` py-consul.
"""

import json
import re
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.acceptance.application import HERE, JAVA, RESOURCES
from tests.k8s.support import eventually
from tests.packages.machines import mounted
from tests.packages.workload_hosts import write, write_unit

COMMANDS = {
    "invoices": f"{JAVA} --spring.application.name=invoices --server.port=7101",
    "taxes": "/programs/bin/taxes",
    "rates": f"env PYTHONPATH=/programs/py-consul /programs/runtimes/bin/python {mounted(HERE)}/programs/rates.py",
}
PORTS = {"invoices": 7101, "taxes": "auto", "rates": 7103}
RING = (("invoices", "taxes"), ("taxes", "rates"), ("rates", "invoices"))
CALLERS = {"invoices": "rates", "taxes": "invoices,rates", "rates": "taxes"}
# The responses of these callees have their version and their caller's identity.
ECHOED = (("invoices", "taxes"), ("taxes", "rates"), ("rates", "taxes"))
# Only a unit's own cgroup may use its closed port.
_CALL = """cgroups=$(findmnt -nt cgroup2 -o TARGET | head -1)
echo $$ >$cgroups/system.slice/{caller}.service/cgroup.procs
port=$(ss -Hltnp | grep "pid=$(systemctl show -P MainPID {caller})," | grep -oP ':\\K[0-9]+' | head -1)
curl -s -m 40 --rate {rate}/s -w '\\t%{{http_code}}\\t' "127.0.0.1:$port/call/{callee}?[1-{count}]"
"""


def calls(host, caller, callee, count, rate=100):
    """Have an application call another, and return each status and body."""
    output = host.run(_CALL.format(caller=caller, callee=callee, count=count, rate=rate))[1]
    found = [(int(status), body) for body, status in re.findall(r"(?s)(.*?)(?:^|\t)(\d{3})(?:\t|$)", output)]
    return found or [(0, output)]


def failures(responses):
    return [response for response in responses if response[0] != 200]


def listed(shop, name, query=""):
    url = f"127.0.0.1:8500/v1/health/service/{name}{query}"
    return json.loads(shop.server.require(f"curl -fsS --oauth2-bearer $(cat /var/lib/mesh/host-token) {url}"))


def wait_until_serving(shop):
    for name in COMMANDS:
        eventually(lambda name=name: listed(shop, name, "?passing"), lambda rows: len(rows) == 2)
    for host in shop.nodes:
        for pair in RING:
            eventually(lambda host=host, pair=pair: failures(calls(host, *pair, 4)), [].__eq__)


@pytest.fixture(scope="module")
def moved(shop):
    """Move the applications into the mesh under traffic. Yield the responses, and the output of the commands."""
    for host, version in zip(shop.nodes, ("v1", "v2"), strict=True):
        shop.server.require("mesh service grant " + " ".join(f"{name}={host.name}" for name in COMMANDS))
        for name, command in COMMANDS.items():
            token = host.require(f"mesh service token {name} >token 2>errors && cat token")
            variables = f"CONSUL_TOKEN={token} CONSUL_HTTP_TOKEN={token} VERSION={version}"
            write_unit(host, name, f"Environment={variables}\nExecStart={command}\nSuccessExitStatus=143")
            host.require(f"systemctl start {name}")
    wait_until_serving(shop)
    responses, printed, is_over = [], [], threading.Event()

    def keep_calling(host, pair):
        while not is_over.is_set():
            responses.extend(calls(host, *pair, 15, rate=5))
        responses.extend(calls(host, *pair, 10))

    with ThreadPoolExecutor(6) as pool:
        traffic = [pool.submit(keep_calling, host, pair) for host in shop.nodes for pair in RING]
        try:
            # In a ring, the first service still has a caller outside the mesh.
            for name, flag in (("invoices", "-open-port"), ("taxes", ""), ("rates", ""), ("invoices", "")):
                command = f"mesh service add {name} -unit {name} -port {PORTS[name]} -callers {CALLERS[name]} {flag}"
                printed += [host.require(command) for host in shop.nodes]
        finally:
            is_over.set()
    for thread in traffic:
        thread.result()
    for host in shop.nodes:  # this ends the connections from before the move, and changes the random ports
        host.require("systemctl restart taxes rates")
    wait_until_serving(shop)
    yield responses, printed
    for host in shop.nodes:
        for name in COMMANDS:
            host.require(f"systemctl stop {name} && mesh service remove {name}")


def test_no_call_fails_while_they_move_in_one_at_a_time(moved):
    responses, printed = moved
    print(f"{len(failures(responses))} of {len(responses)} calls failed")
    assert len(responses) > 150
    assert failures(responses) == []
    assert ["add -open-port" in output for output in printed] == [False] * 2 + [True] * 6


@pytest.mark.usefixtures("moved")
@pytest.mark.parametrize("name", COMMANDS)
def test_each_instance_is_listed_once_under_its_own_id_and_its_port_is_closed(shop, name):
    rows = listed(shop, name)
    assert len(rows) == 2
    for row in rows:
        port = row["Service"]["Port"]
        assert row["Service"]["ID"] == (name if name == "rates" else f"{name}-{port}")
        assert shop.server.run(f"curl -m 10 {row['Node']['Address']}:{port}/name")[0] == 7


@pytest.mark.usefixtures("moved")
@pytest.mark.parametrize(("caller", "callee"), ECHOED)
def test_calls_have_mtls_and_metrics(shop, caller, callee):
    for host in shop.nodes:
        responses = calls(host, caller, callee, 20)
        assert [body for _, body in responses if not body.endswith(f"/svc/{caller}")] == []
    eventually(lambda: shop.mesh("traffic", callee), lambda table: re.search(rf"(?m)^\W*{caller}\b.*%", table))


@pytest.mark.usefixtures("moved")
@pytest.mark.parametrize(("caller", "callee"), RING)
def test_a_deny_stops_the_calls(shop, caller, callee):
    shop.server.require(f"mesh intention create -replace -deny {caller} {callee}")
    try:
        assert [len(failures(calls(host, caller, callee, 6))) for host in shop.nodes] == [6, 6]
    finally:
        shop.server.require(f"mesh intention create -replace {caller} {callee}")
    assert failures(calls(shop.nodes[0], caller, callee, 6)) == []


@pytest.mark.usefixtures("moved")
@pytest.mark.parametrize(("caller", "callee"), ECHOED)
def test_a_split_selects_instances_by_their_own_tags_and_metadata(shop, caller, callee):
    sample = (RESOURCES / "canary.yaml").read_text().replace(", catalog.example", "").replace(", shop", "")
    write(shop.server, "split.yaml", sample.replace("catalog", callee))
    shop.server.require("mesh apply -f split.yaml")
    try:
        versions = Counter(body.partition(",")[0] for _, body in calls(shop.nodes[0], caller, callee, 200))
    finally:
        shop.server.require("mesh delete -f split.yaml")
    assert versions.keys() == {f"{callee}-v1", f"{callee}-v2"}
    assert 4 <= versions[f"{callee}-v2"] <= 42, versions
