"""Every kind of caller against every kind of destination: through the mesh, at its real address, and after a reboot."""

import json
import re
import shlex
import shutil
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from tests.packages.workload_hosts import (
    IMAGE,
    INSTALL,
    INSTALL_STOPPED,
    PREVIOUS_RELEASE,
    workload_hosts,
    write,
    write_unit,
)
from tests.support.agents.processes import wait_until
from tests.support.host.needs import needs, needs_history

pytestmark = [needs("envoy"), pytest.mark.turn(0, of=3)]

# Each host runs a service of each kind, with the host's name as a suffix. Those of `near` are the destinations.
PORTS = {"plain": 9001, "loopback": 9002, "envoy": 9003, "redirected": 9004, "unit": 9005, "container": 9006}
UPSTREAMS = {"plain": 1000, "loopback": 2000, "envoy": 3000}  # added to the destination's port
CALLERS = (*PORTS, "gateway")
API = "curl -fsS --oauth2-bearer $(cat /var/lib/mesh/host-token) 127.0.0.1:8500/v1"
ENTER_UNIT = """sh -c 'echo $$ >/sys/fs/cgroup$(systemctl show -P ControlGroup $0)/cgroup.procs
exec nsenter -m -t $(systemctl show -P MainPID $0) "$@"'"""
PREFIXES = {
    "redirected": "setpriv --reuid nobody",
    "unit": f"{ENTER_UNIT} unit",
    "container": "docker exec container",
    "other unit": f"{ENTER_UNIT} other",
    "other redirected": "setpriv --reuid games",
    "other container": "docker exec other",
    "guest": "docker exec guest",
}


def serve(address):
    return f"busybox httpd -f -p {address} -h /srv/www"


def register(server, host, name, port, sidecar):
    body = json.dumps({"name": name, "port": port, "connect": {"sidecar_service": sidecar}})
    create = f"mesh acl token create -service-identity {name} -format json | jq -er .SecretID"
    write(host, f"/root/{name}.token", token := server.require(create))
    host.require(f"curl -fsS --oauth2-bearer {token} 127.0.0.1:8500/v1/agent/service/register -XPUT -d '{body}'")


def redirect(server, host, name, user, port):
    proxy = {"mode": "transparent", "transparent_proxy": {"outbound_listener_port": port + 7000}}
    proxy["upstreams"] = [{"destination_name": "plain-near", "local_bind_port": port + 8000}]
    register(server, host, name, port, {"proxy": proxy})
    host.eventually(f"mesh redirect-traffic -service={name} -only-uid={user}")
    host.require(f"systemctl enable --now mesh-redirect@{name}")


def start_unit(host, name, settings):
    write_unit(host, name, settings)
    host.require(f"systemctl enable --no-reload --now {name}")
    print(f"{host.name} has started {name}")


def start_container(host, name, service, runtime="mesh"):
    flags = f"--runtime {runtime} -l mesh.service={service} -l mesh.port=9006"
    flags += " --restart always --stop-timeout 0 -v /srv/www:/srv/www"
    host.require(f"docker run -d --name {name} {flags} busybox {serve(9006)}")


def deploy(server, host):
    write(host, "/etc/mesh.d/xds.hcl", "ports { grpc = 8502 }")
    host.require("systemctl restart mesh && mkdir /srv/www && touch /srv/www/{index.html,secret}")
    host.require(f"systemctl enable --now docker && {IMAGE} && mesh workloads enable")
    for kind, offset in UPSTREAMS.items():
        name, port = f"{kind}-{host.name}", PORTS[kind]
        start_unit(host, kind, f"ExecStart={serve(port if kind == 'plain' else f'127.0.0.1:{port}')}")
        calls = {f"{callee}-near": number + offset for callee, number in PORTS.items()}
        if kind == "loopback":
            host.require(
                f"mesh service add {name} -port {port} " + " ".join(f"-calls {to}:{at}" for to, at in calls.items())
            )
        else:
            upstreams = [{"destination_name": to, "local_bind_port": at} for to, at in calls.items()]
            register(server, host, name, port, {"proxy": {"upstreams": upstreams}})
    shutil.copy(shutil.which("envoy"), f"/proc/{host.init_pid}/root/usr/local/bin/envoy")
    envoy = f"mesh connect envoy -sidecar-for envoy-{host.name} -token-file /root/envoy-{host.name}.token"
    envoy += " -- --concurrency 1"
    start_unit(host, "proxy", f"ExecStart={envoy}\nRestart=always\nRestartSec=3\n[Unit]\nAfter=mesh.service")
    redirect(server, host, f"redirected-{host.name}", "nobody", 9004)
    has_rules = f"+nft list table inet mesh-redirect-redirected-{host.name}-sidecar-proxy"  # or its start fails
    start_unit(host, "redirected", f"User=nobody\nExecStartPre={has_rules}\nExecStart={serve(9004)}")
    start_unit(host, "unit", f"User=daemon\nPrivateTmp=yes\nExecStart={serve(9005)}")
    host.require(f"mesh service add unit-{host.name} -port 9005 -unit unit")
    start_container(host, "container", f"container-{host.name}")
    create = "mesh acl token create -policy-name global-management -format json | jq -er .SecretID"
    host.require(f"MESH_HTTP_TOKEN={server.require(create)} mesh gateway edge")


def apply(host, *documents):
    write(host, "rules.yaml", "\n---\n".join(map(json.dumps, documents)))
    return host.require("mesh apply -f rules.yaml")


def resource(group, kind, name, **spec):
    return {"apiVersion": f"{group}/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}


def intend(host, action):
    names = ("edge", "*", *(f"{kind}-{place}" for kind in PORTS for place in ("near", "far")))
    sources = [{"Name": name, "Action": action} for name in names]
    apply(host, *({"Kind": "service-intentions", "Name": f"{kind}-near", "Sources": sources} for kind in PORTS))


@pytest.fixture(scope="module")
def hosts():
    with workload_hosts("near", "far") as (near, far):
        api, listeners = "gateway.networking.k8s.io", [{"name": "http", "port": 8080, "protocol": "HTTP"}]
        documents = [resource(api, "Gateway", "edge", gatewayClassName="mesh", listeners=listeners)]
        for kind, port in PORTS.items():
            name, secret = f"{kind}-near", [{"to": [{"operation": {"paths": ["/secret"]}}]}]
            rules, selector = [{"backendRefs": [{"name": name, "port": port}]}], {"matchLabels": {"app": name}}
            documents += (
                {"Kind": "service-defaults", "Name": name, "Protocol": "http"},
                resource(
                    api, "HTTPRoute", kind, parentRefs=[{"name": "edge"}], hostnames=[f"{kind}.example"], rules=rules
                ),
                resource(
                    "security.istio.io", "AuthorizationPolicy", kind, selector=selector, action="DENY", rules=secret
                ),
            )
        apply(near, *documents)
        intend(near, "allow")
        with ThreadPoolExecutor() as pool:
            list(pool.map(partial(deploy, near), (near, far)))
        redirect(near, near, "other-redirected", "games", 9014)
        start_unit(near, "other", "User=daemon\nExecStart=sleep infinity")
        near.require("mesh service add other-unit -unit other")
        start_container(near, "other", "other-container")
        start_container(near, "guest", "guest", "runc")
        yield near, far


def statuses(host, caller, requests):
    """Send the requests concurrently, and return the status of each by its key. It is 0 without a response."""
    wget = "busybox timeout 10 busybox wget -SqO-"
    script = "".join(f"echo {key}=$({wget} {request} 2>&1) & " for key, request in requests.items()) + "wait"
    output = host.require(f"{PREFIXES.get(caller, '')} sh -c {shlex.quote(script)}")
    found = dict(re.findall(r"(?m)^([a-z ]+)=(?: ?HTTP/1\.\d (\d+))?", output))
    row = {key: int(found[key] or 0) for key in requests}
    print(f"{caller} on {host.name}: {row}")
    return row


def through_mesh(hosts, path):
    """Return the status of each cell of the table."""
    virtual = {
        kind: re.search(r"240\.[\d.]+", hosts[0].eventually(f"{API}/catalog/connect/{kind}-near", "240."))[0]
        for kind in PORTS
    }

    def address(caller, kind):
        if caller in UPSTREAMS:
            return f"127.0.0.1:{PORTS[kind] + UPSTREAMS[caller]}"
        others = {"gateway": f"--header 'Host: {kind}.example' 127.0.0.1:8080", "redirected": virtual[kind]}
        return others.get(caller, f"{kind}-near:{PORTS[kind]}")

    def row(host, caller):
        found = statuses(host, caller, {kind: address(caller, kind) + path for kind in PORTS})
        return {(host.name, caller, kind): status for kind, status in found.items()}

    with ThreadPoolExecutor() as pool:
        rows = [pool.submit(row, host, caller) for host in hosts for caller in CALLERS]
    return {cell: status for done in rows for cell, status in done.result().items()}


def unexpected(table, *expected):
    return {cell: status for cell, status in table.items() if status not in expected}


@pytest.mark.parametrize("reboots", [False, True])
def test_each_cell_holds_or_is_reported_as_open(hosts, reboots):
    near, far = hosts
    if reboots:
        near.reboot()
        near.eventually("mesh proxy-config envoy", "synced")
        near.eventually("docker exec container true && docker exec other true && systemctl is-active unit")
        assert "everybody" not in near.require("systemctl is-active redirected && mesh redirect-traffic -show")
    intend(near, "allow")

    def failing():
        return unexpected(through_mesh(hosts, "/"), 200)

    wait_until(lambda: not failing(), timeout_s=60, interval_s=2, why=failing)  # for the health checks
    assert unexpected(through_mesh(hosts, "/secret"), 403) == {}
    for caller, status in {"redirected": 200, "plain": 0, "other redirected": 0, "other unit": 0}.items():
        assert statuses(near, caller, {"upstream": "127.0.0.1:17004"}) == {"upstream": status}, caller
    intend(near, "deny")
    assert unexpected(through_mesh(hosts, "/"), 0, 403) == {}

    real = {kind: f"{near.address}:{port}" for kind, port in PORTS.items()}
    remote = statuses(far, "plain", real)
    assert unexpected(remote, 0) == {"plain": 200}
    for name in ("container", "guest"):
        real[name] = near.require("docker inspect -f '{{.NetworkSettings.IPAddress}}' " + name) + ":9006"
    real |= {f"{kind} on loopback": f"127.0.0.1:{PORTS[kind]}" for kind in ("redirected", "unit")}
    for caller in ("plain", "other unit", "other redirected", "other container", "guest"):
        assert unexpected(statuses(near, caller, real), 0, 403) == {"plain": 200, "guest": 200}, caller
    report = near.eventually("mesh check || true", "plain-near has a published or open port (9001)")
    assert set(re.findall(r"(\S+) has a published or open port", report)) == {"plain-near"}
    assert re.search(r"guest.*runtime", report), report
    assert "open port (9001)" in near.run("mesh explain -from unit-far -to plain-near")[1]


SHOW = "mesh redirect-traffic -show"


def restorations(host):
    return host.require("journalctl -u mesh-workloads -o cat").count("restored the redirection to shop-sidecar-proxy")


def lose_rules(host, command):
    """Run a command that deletes the rules of `shop`, and wait until they have returned unchanged."""
    before, count = host.require(SHOW), restorations(host)
    host.require(command)
    wait_until(lambda: restorations(host) > count, timeout_s=60, why=lambda: host.run("journalctl -n 60")[1])
    host.eventually(SHOW, before)


def remaining_after_a_flush(host):
    """Return the redirections that are restored. `zoo` is the last one in each round."""
    ports = "-proxy-outbound-port=0 -proxy-inbound-port=9998 -service-port=9999"
    host.require(f"mesh redirect-traffic -service=zoo -proxy-uid=mesh {ports} && nft flush ruleset")
    host.eventually(SHOW, "zoo")
    return host.require(f"mesh redirect-traffic -remove -service=zoo >/dev/null 2>&1 && {SHOW}")


def test_a_redirection_returns_until_it_is_removed_or_its_unit_is_stopped():
    with workload_hosts("host") as (host,):
        write(host, "/etc/nftables.conf", "flush ruleset")
        host.require("systemctl start nftables")
        redirect(host, host, "shop", "nobody", 9004)
        for actions in (["reload"], ["restart"], ["stop", "start"]):
            lose_rules(host, " && ".join(f"systemctl {action} nftables" for action in actions))
        assert "will not start at boot" not in host.run("mesh check")[1]
        host.require("systemctl stop mesh-workloads")
        host.eventually("mesh check || true", "redirected ports stay open")
        lose_rules(host, "nft flush ruleset && systemctl start mesh-workloads")
        host.reboot()
        host.eventually("systemctl is-active mesh-redirect@shop && systemctl is-active mesh-workloads")
        lose_rules(host, "nft flush ruleset")
        host.require("systemctl stop mesh-redirect@shop && systemctl restart mesh-workloads")
        assert "shop" not in remaining_after_a_flush(host)
        host.require("systemctl start mesh-redirect@shop && mesh redirect-traffic -remove")
        host.require("systemctl restart nftables && systemctl reload nftables")
        assert "shop" not in remaining_after_a_flush(host)

        host.require("systemctl stop mesh-redirect@shop && mesh redirect-traffic -service=shop -only-uid=nobody")
        write(host, "/etc/default/mesh-redirect-shop", "CONSUL_HTTP_ADDR=127.0.0.1:1")
        host.require("! systemctl start mesh-redirect@shop")
        lose_rules(host, "nft flush ruleset")
        host.require("systemctl stop mesh-redirect@shop && rm /etc/default/mesh-redirect-shop")
        assert "shop" not in remaining_after_a_flush(host)

        host.require("systemctl disable --now mesh-redirect@shop && systemctl stop mesh-workloads")
        host.require("mesh redirect-traffic -service=shop -only-uid=nobody")
        lose_rules(host, "nft flush ruleset")
        host.require("! test -e /run/mesh-workloads/netns.sock")  # the process has done nothing else so far
        start_unit(host, "other", "User=daemon\nExecStart=sleep infinity")
        host.require("mesh service add other -unit other")
        lose_rules(host, "nft flush ruleset")
        before = host.require(f"{SHOW} && mesh service remove other >/dev/null 2>&1")
        host.reboot()
        host.eventually("systemctl is-active basic.target")
        assert host.require(SHOW) == before
        lose_rules(host, "nft flush ruleset")
        host.require("mesh redirect-traffic -remove -service=shop && ! systemctl is-enabled mesh-redirections")
        host.reboot()
        host.eventually("systemctl is-active mesh-workloads")
        assert "shop" not in remaining_after_a_flush(host)


@needs_history
@pytest.mark.parametrize(
    ("release", "install"), [("174bd849", INSTALL_STOPPED), (PREVIOUS_RELEASE, INSTALL)], ids=["0.8.0", "previous"]
)
def test_a_redirection_of_a_release_returns_after_an_upgrade(release, install):
    with workload_hosts("host", release=release) as (host,):
        write(host, "/etc/nftables.conf", "flush ruleset")
        host.require("systemctl start nftables")
        redirect(host, host, "shop", "nobody", 9004)
        host.require(install)
        host.eventually("test -e /var/lib/mesh-workloads/format")
        lose_rules(host, "systemctl stop nftables && systemctl start nftables")
        host.require("systemctl stop mesh-redirect@shop")
        assert "shop" not in remaining_after_a_flush(host)


@needs_history
def test_an_upgrade_adopts_a_redirection_that_then_returns_without_the_agent():
    with workload_hosts("host", release="cc2c5015") as (host,):
        redirect(host, host, "shop", "nobody", 9004)
        before = host.require("mesh redirect-traffic -service=shop -only-uid=nobody -exclude-outbound-port=25")
        assert "Local callers of port 9004" in host.require(INSTALL_STOPPED)  # only the agent knows the upstreams
        assert "shop" not in host.require(f"systemctl stop mesh-redirect@shop && {SHOW}")
        assert host.require(f"systemctl start mesh-redirect@shop && {SHOW}") == before
        # Without an agent, the upgrade has adopted the ports too. This lets them follow the registration again.
        host.require("mesh redirect-traffic -service=shop -proxy-outbound-port= -proxy-inbound-port= -service-port=")
        host.require("systemctl stop mesh && systemctl mask mesh && ! systemctl restart mesh-redirect@shop")
        assert host.require(SHOW) == before
        write(host, "/etc/default/mesh-redirect-shop", "REDIRECT_FLAGS=-exclude-outbound-port=26")
        host.reboot()
        host.eventually("systemctl is-active basic.target")
        assert host.require(SHOW) == before.replace(":25", ":26")
        host.eventually("systemctl is-active mesh-redirect@shop || true", "activating")
        assert "inactive" in host.run("mesh redirect-traffic -remove && systemctl is-active mesh-redirect@shop")[1]
        host.require("! systemctl restart mesh-redirect@shop")
        assert "shop" not in host.require(SHOW)
