"""Mesh learns the calls of containers and units, and then limits them to those services and external hosts."""

import json
import re
import shlex

import pytest

from tests.packages.external_hosts import ADDRESS, ADDRESS_V6, ECHO_PORT, MOUNTS, OTHER_ADDRESS, install
from tests.packages.machines import LONG_WAIT_S
from tests.packages.workload_hosts import IMAGE, PODMAN, UDP, workload_hosts, write, write_unit
from tests.support.resources.egress_manifests import manifest, service_entry

pytestmark = pytest.mark.turn(1, of=3)

CURL = "curl -fsSm 20"
WWW, OTHER = f"{CURL} https://www.example", f"{CURL} https://other.example"
BUILD = f"""cd $(mktemp -d) && {WWW} && git clone -q https://git.example/repo.git &&
pip install -q --target . --index-url https://pypi.example/simple demo"""
DATAGRAM = f"python3 /usr/local/udp.py {ADDRESS} {ECHO_PORT}"
BARE, IPV6 = f"{CURL} -k https://{OTHER_ADDRESS}", f"{CURL} -k https://[{ADDRESS_V6}]"
UNLISTED = (OTHER, BARE, IPV6, DATAGRAM, f"busybox nslookup -type=a www.example {OTHER_ADDRESS}")
GREETING = f"busybox nc www.example {ECHO_PORT} -e sh -c 'read line; [ $line = welcome ]'"
RAW_SOCKET = "python3 -c 'import socket; socket.socket(type=socket.SOCK_RAW, proto=1)'"
CHECK = "mesh check || true"
HOST_TOKEN = '-H "X-Consul-Token: $(cat /var/lib/mesh/host-token)"'
ARE_READY = '[.Workloads[] | select(.Ready and (.Service == "store" or .Service == "build"))] | length == 2'
FLAGS = f"--runtime mesh {' '.join(f'-v {one}' for one in MOUNTS)}"
SERVE = "sh -c 'echo served >/tmp/index.html; exec busybox httpd -f -p 8000 -h /tmp'"


@pytest.fixture(scope="module")
def host():
    with workload_hosts("host") as (host,):
        prepare(host)
        yield host


def prepare(host):
    install(host)
    write(host, "/usr/local/udp.py", UDP)
    host.require(f"systemctl enable --now docker && {IMAGE} && mesh workloads enable")
    host.require("docker network create --ipv6 --subnet fd00:1::/64 dual && sysctl net.ipv6.conf.all.forwarding=1")


def container(host, name, flags=""):
    """Start a container, and return a function that runs a command in it."""
    host.require(f"docker run -d {FLAGS} --network dual --name {name} -l mesh.service={name} {flags} busybox {SERVE}")
    return lambda command: host.run(f"docker exec {name} sh -c {shlex.quote(command)}")


def unit(host, name, settings="User=nobody"):
    """Add a unit, and return a function that starts it with a command."""
    output = f"StandardOutput=truncate:/run/{name}.log"
    write_unit(host, name, f"Type=oneshot\nExecStart=sh /srv/{name}.sh\n{output}\nStartLimitInterval=0\n{settings}")
    host.require(f"mesh service add {name} -unit {name}")

    def run(command):
        write(host, f"/srv/{name}.sh", command)
        return host.run(f"systemctl start {name}")[0], host.run(f"cat /run/{name}.log")[1]

    return run


def expect(run, works=(), fails=()):
    lines = [f"({one}) </dev/null && echo result=works || echo result=fails" for one in (*works, *fails)]
    output = run("\n".join(lines))[1]
    assert re.findall(r"result=(\w+)", output) == ["works"] * len(works) + ["fails"] * len(fails), output


def block_egress(host, service):
    spec = {"workloadSelector": {"labels": {"app": service}}, "outboundTrafficPolicy": {"mode": "REGISTRY_ONLY"}}
    resource = {"apiVersion": "networking.istio.io/v1", "kind": "Sidecar", "metadata": {"name": service}, "spec": spec}
    write(host, f"{service}.json", json.dumps(resource))
    host.require(f"mesh apply -f {service}.json")


def test_the_learned_services_and_hosts_work_and_nothing_else_does(host):
    write_unit(host, "store", f"User=nobody\nExecStart={SERVE}")
    host.require("systemctl start store && mesh service add store -port 8000 -unit store")
    build, job = container(host, "build", "-l mesh.port=8000"), unit(host, "job")
    calls = {build: (BUILD, f"{CURL} store"), job: (BUILD, f"{CURL} build")}
    host.eventually(f"{CURL} {HOST_TOKEN} 127.0.0.1:8500/v1/agent/workloads | jq -e '{ARE_READY}'")
    host.require("mesh intention learn -all -egress")
    for run, own in calls.items():
        expect(run, (*own, DATAGRAM))
    host.eventually(CHECK, f"learning misses its traffic to {ADDRESS}:{ECHO_PORT}/udp")

    suggested = json.loads(host.require("mesh intention suggest -egress -format=json 2>/dev/null"))
    assert {(one["Source"], one["Destination"]) for one in suggested["Suggested"]} == {
        ("build", "store"),
        ("job", "build"),
    }
    entries = (rule for rule in suggested["Egress"] if rule["kind"] == "ServiceEntry")
    allowed = {(entry["metadata"]["annotations"]["mesh/caller"], *entry["spec"]["hosts"]) for entry in entries}
    assert allowed == {(caller, f"{name}.example") for caller in ("build", "job") for name in ("www", "pypi", "git")}
    host.require("mesh intention suggest -egress -apply -yes && mesh intention learn -stop")
    for run, own in calls.items():
        expect(run, own, UNLISTED)
    expect(job, fails=[f"{CURL} store"])
    host.require("docker restart -t 0 build")
    expect(build, [WWW], (*UNLISTED, RAW_SOCKET))
    expect(unit(host, "bystander"), (BARE, IPV6, DATAGRAM, GREETING, WWW))
    assert " store " not in host.require("mesh egress job")

    write(host, "learned.yaml", "\n---\n".join(map(json.dumps, suggested["Egress"])))
    host.require("mesh delete -f learned.yaml && docker rm -f build")


@pytest.mark.parametrize(("engine", "network"), [("docker", "dual"), ("docker", "bridge"), ("podman", "podman")])
def test_a_containers_names_keep_their_receivers(host, engine, network):
    name, start = f"pinned-{network}", PODMAN if engine == "podman" else "docker run"
    calls = {"www": "hello", "git.example": "hello", "other.example:8003": "served"}
    if engine == "podman":
        host.require("podman import image.tar busybox")
    host.require(f"docker run -d --network dual --name legacy busybox {SERVE}")
    host.require("systemd-run -u pinned " + SERVE.replace("8000", "8003"))
    calls |= {"legacy:8000": "served"} if network == "dual" else {}
    container(host, "www", "-l mesh.port=8000")
    host.require("docker rename www unrelated")
    flags = f"--network {network} --dns {OTHER_ADDRESS} --dns-search example --add-host other.example:{host.address}"
    host.require(f"{start} -d {FLAGS} {flags} --name {name} -l mesh.service={name} busybox sleep 999")

    def run(command):
        return host.run(f"{engine} exec {name} sh -c {shlex.quote(command)}")

    works = [f"{CURL} {url} | grep {text}" for url, text in calls.items()]
    host.require(f"mesh intention learn -egress www {name}")
    host.eventually(CHECK, "its calls to www go to a host in DNS")
    expect(run, works)
    host.require(f"mesh intention suggest -egress {name} -apply -yes && mesh intention learn -stop")
    forged = f"{CURL} --resolve other.example:8003:{ADDRESS} other.example:8003 | grep served"
    slow = r"(sleep 2; printf 'GET / HTTP/1.0\r\nHost: www\r\n\r\n'; sleep 2) | busybox nc www 80 | grep hello"
    expect(run, (*works, forged, slow), (WWW, f"{CURL} {host.address}:8003"))
    edit = f"echo {host.address} git.example www >>/etc/hosts && echo search invalid >>/etc/resolv.conf"
    expect(run, (edit, *works))
    host.require(f"{engine} restart -t 0 {name}")
    expect(run, (edit, *works))
    host.require(f"{engine} kill {name} && docker rm -f legacy unrelated && systemctl stop pinned")


def test_a_units_search_domain_keeps_its_receiver(host):
    container(host, "git", "-l mesh.port=8000")
    host.require("echo search example >>/etc/resolv.conf && systemctl restart mesh-workloads")
    run, works = unit(host, "searching"), [f"{CURL} git | grep hello"]
    host.require("mesh intention learn -egress git searching")
    expect(run, works)
    host.eventually(CHECK, "its calls to git go to a host in DNS")
    host.require("mesh intention suggest -egress searching -apply -yes && mesh intention learn -stop")
    expect(run, works, [WWW])
    host.require(f"echo nameserver {ADDRESS} >/etc/resolv.conf && docker rm -f git")


def test_learning_relays_every_protocol_until_a_rule_resets_the_connection(host):
    run = container(host, "relayed")
    host.require("mesh intention learn -egress relayed")
    expect(run, (*UNLISTED, GREETING, RAW_SOCKET))
    held = f"exec 3<>/dev/tcp/{ADDRESS}/{ECHO_PORT}; cat <&3 >/tmp/held; echo ended >/tmp/held"
    host.require(f"docker exec -d relayed bash -c '{held}'")
    host.eventually("docker exec relayed cat /tmp/held", "welcome")
    block_egress(host, "relayed")
    host.eventually("docker exec relayed cat /tmp/held", "ended")
    host.require("mesh intention learn -stop && docker rm -f relayed")


def test_a_label_limits_a_container_to_its_hosts(host):
    hosts = f"www.example,*.cdn.example,www.example:{ECHO_PORT},[{ADDRESS_V6}]:80"
    run = container(host, "listed", f"-l 'mesh.egress={hosts}' -l mesh.open-ports=8000 -p 8001:8000")
    others = (f"{CURL} {url}" for url in ("http://www.example", "https://a.cdn.example", f"http://[{ADDRESS_V6}]"))
    expect(run, (WWW, GREETING, *others), (*UNLISTED, RAW_SOCKET))
    assert host.require(f"{CURL} {host.address}:8001") == "served"
    host.eventually(CHECK, f"rejected its traffic to {ADDRESS}:{ECHO_PORT}/udp")
    host.require("docker rm -f listed")


@pytest.mark.parametrize("engine", ["docker", "podman"])
def test_the_first_process_of_a_new_service_is_limited(host, engine):
    if engine == "podman":
        host.require("podman import image.tar busybox")
    start = f"{PODMAN if engine == 'podman' else 'docker run'} --rm {FLAGS} -l mesh.service=new-{engine}"
    block_egress(host, f"new-{engine}")
    resolves = "busybox nslookup -type=a www.example"
    expect(lambda one: host.run(f"{start} busybox sh -c {shlex.quote(one)}"), [resolves], (BARE, DATAGRAM, RAW_SOCKET))
    for flag, reason in (("--cap-add NET_RAW", "NET_RAW"), ("-v /var/run/docker.sock:/s", "the container engine")):
        status, output = host.run(f"{start} {flag} busybox true")
        assert status
        assert re.search(f"could bypass egress rules.*{reason}", output)
    host.require(f"{start} --cap-add NET_RAW -l mesh.meta.egress-trusted=true busybox true")


def test_a_rule_arrives_and_goes_while_a_container_runs(host):
    run = container(host, "running")
    expect(run, (*UNLISTED, RAW_SOCKET))
    block_egress(host, "running")
    expect(run, fails=UNLISTED)
    host.eventually(CHECK, "it has NET_RAW (restart it")
    host.require("mesh delete -f running.json")
    expect(run, UNLISTED)
    host.require("docker rm -f running")


def test_a_root_unit_starts_only_if_it_is_trusted(host):
    run = unit(host, "admin", "")
    block_egress(host, "admin")
    assert run("true")[0]
    host.eventually(CHECK, "because it runs as root")
    host.require("mesh service add admin -unit admin -meta egress-trusted=true")
    expect(run, fails=[BARE])


def test_neighbours_still_reach_each_other(host):
    service = {"image": "busybox", "runtime": "mesh", "volumes": MOUNTS, "labels": {"mesh.egress": "none"}}
    services = {name: service | {"command": SERVE, "container_name": name} for name in ("left", "right")}
    write(host, "near.json", json.dumps({"services": services}))
    host.require("docker-compose -p near -f near.json up -d && docker exec -d right python3 /usr/local/udp.py serve 9")
    host.eventually("docker exec left python3 /usr/local/udp.py right 9")
    script = "from socket import *; s = socket(type=SOCK_DGRAM, proto=1); s.settimeout(20)"
    ping = f"python3 -c \"{script}; s.sendto(bytes([8] + [0] * 7), ('%s', 0)); s.recv(8)\""
    works, fails = (f"{CURL} right:8000", ping % "right"), (WWW, ping % ADDRESS)
    expect(lambda one: host.run(f"docker exec left sh -c {shlex.quote(one)}"), works, fails)
    host.require("docker exec -d right sh -c 'python3 -m http.server 8002 2>/tmp/log'")
    own = host.eventually(f"docker exec left {CURL} -o /dev/null -w '%{{local_ip}}' right:8002")
    host.eventually("docker exec right cat /tmp/log", f"{own} - -")
    host.require("docker-compose -p near -f near.json down -t 0")


def test_the_rules_hold_without_the_agent_and_without_the_state_that_a_reboot_loses(host):
    runs = unit(host, "offline"), container(host, "alone", "-l mesh.egress=none")
    expect(runs[0], UNLISTED)
    block_egress(host, "offline")
    host.require("systemctl stop mesh mesh-workloads && rm -r /run/mesh-workloads/units")
    try:
        host.require("nft delete table inet mesh-units && systemctl start mesh-workloads")
        for run in runs:
            expect(run, fails=UNLISTED)
    finally:
        host.require("systemctl start mesh && docker rm -f alone")
        host.eventually("mesh catalog services")


def test_rules_for_an_external_host_apply_and_leave_other_hosts_alone(host):
    routed = service_entry("git.example", port=8003)
    reply = {"hosts": ["git.example"], "http": [{"directResponse": {"status": 200, "body": {"string": "routed"}}}]}
    secure = service_entry("www.example")
    secure["spec"]["ports"][0]["targetPort"] = 443
    tls = {"host": "www.example", "trafficPolicy": {"tls": {"mode": "SIMPLE", "insecureSkipVerify": True}}}
    rules = routed, manifest("VirtualService", "git", reply), secure, manifest("DestinationRule", "www", tls)
    write(host, "rules.yaml", "\n---\n".join(map(json.dumps, rules)))
    host.require("systemd-run nsenter --net=/run/netns/external busybox httpd -f -p 8003 -h /srv/external")
    host.require(
        "nsenter --net=/run/netns/external nft 'table ip t { chain c { type filter hook input priority 0; "
        f"ip daddr {ADDRESS} tcp dport 80 reject; }}; }}'"
    )
    runs = unit(host, "a-job", "User=root"), container(host, "a-web")
    output = host.require("mesh apply -f rules.yaml")
    assert re.search(r"git.example: new connections from a-job.*a-web.* to port 8003 .* they are direct", output), (
        output
    )
    assert re.search(r"www.example: new connections from a-job.*a-web.* to port 80 .* they are refused", output), output
    ruled = f"{CURL} git.example:8003 | grep routed", f"{CURL} www.example | grep hello"
    others, beside_tls = (f"{CURL} other.example:8003 | grep hello", *UNLISTED), f"{CURL} {OTHER_ADDRESS}"
    try:
        for command in ("true", "systemctl stop mesh"):
            host.require(command)
            for run in runs:
                expect(run, (*ruled, *others, beside_tls))
        host.run("systemctl kill -s KILL mesh")  # the workers
        expect(runs[0], others, [beside_tls])
        host.require("systemctl stop mesh-workloads")
        expect(runs[1], others, [beside_tls])
    finally:
        host.require("systemctl start mesh-workloads mesh && nsenter --net=/run/netns/external nft delete table ip t")
        host.eventually("mesh delete -f rules.yaml && docker rm -f a-web")


def test_an_application_keeps_its_own_tls_to_a_host_with_tls_origination(host):
    tls = {"host": "www.example", "trafficPolicy": {"tls": {"mode": "SIMPLE", "insecureSkipVerify": True}}}
    rules = service_entry("www.example", port=443), manifest("DestinationRule", "www", tls)
    write(host, "rules.yaml", "\n---\n".join(map(json.dumps, rules)))
    host.require("mesh apply -f rules.yaml")
    runs, plain = (unit(host, "encrypting"), container(host, "encrypting-web")), f"{CURL} http://www.example:443"
    for run in runs:
        expect(run, (WWW, OTHER, plain))
    assert "pass the sidecar" not in host.require("mesh diff -f rules.yaml")
    try:
        host.run("systemctl stop mesh; systemctl kill -s KILL mesh")  # the workers too
        # Its listener waits a minute for the next agent.
        host.eventually(f"docker exec encrypting-web {OTHER}", timeout_s=LONG_WAIT_S)
        for run in runs:
            expect(run, (WWW, OTHER), [plain])
    finally:
        host.require("systemctl start mesh")
        host.eventually("mesh delete -f rules.yaml && docker rm -f encrypting-web")


def test_a_deny_and_a_units_own_address_filter_both_apply(host):
    entries = (service_entry(name, "TLS", 443) for name in ("www.example", "git.example"))
    write(host, "entries.yaml", "\n---\n".join(map(json.dumps, entries)))
    host.require("mesh apply -f entries.yaml && mesh intention create -deny filtered git.example")
    run = unit(host, "filtered", f"User=nobody\nIPAddressDeny=any\nIPAddressAllow=localhost {ADDRESS} {OTHER_ADDRESS}")
    expect(run, [BARE], [f"{CURL} https://git.example", f"{IPV6} -m 3"])
    host.require("mesh delete -f entries.yaml && mesh intention delete filtered git.example")
