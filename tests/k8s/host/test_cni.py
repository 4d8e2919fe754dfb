"""The CNI plugin, `mesh k8s cni` and the rules of pods, in network namespaces. They need root, gcc and nft."""

import itertools
import json
import os
import random
import select
import shutil
import signal
import socket
import subprocess
import sys
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest
import trio

from agent.kubernetes.cni.probe_path import needed_source
from mesh.capture.nftables import chain
from mesh.capture.redirection import SOCKET_MARK, table_script
from mesh.kubernetes.cni.rules import API_SERVER_ADDRESS, OPEN_ADDRESS, PROBE_SOURCE_V4, PROBE_SOURCE_V6, sidecar_rules
from mesh.kubernetes.settings import SIDECAR_UID, Exclusions
from mesh.kubernetes.workload import NodePort, WorkloadPort, WorkloadService
from tests.k8s.host.cni_node import API, PATIENCE_S, PRIMARY, RESULT, Node, build_plugin, call_plugin
from tests.support.agents.processes import wait_until
from tests.support.host.needs import needs

pytestmark = needs("gcc", "ip", "nft", as_root=True)

OTHER_USER = 1000
TAG_ALL = "table inet tag { chain a { type filter hook output priority 0; tcp urgptr set 1337; }; }"


@pytest.fixture(scope="module")
def plugin(tmp_path_factory):
    return build_plugin(tmp_path_factory.mktemp("plugin"))


@pytest.fixture
def node(tmp_path_factory, plugin):
    with closing(Node(tmp_path_factory.mktemp("n"), plugin)) as node:
        yield node


@pytest.fixture(scope="module")
def shared(tmp_path_factory, plugin):
    """A node with Mesh, for the tests that stop nothing."""
    with closing(Node(tmp_path_factory.mktemp("n"), plugin)) as node:
        yield node, node.daemon().start_agent()


def started(node, daemon, **fields):
    pod = node.pod()
    daemon.assign(pod.workload(**fields))
    assert node.call("ADD", pod) == ""
    node.start_process(pod)
    return pod


def reasons(daemon, pod):
    return [one.reason for one in daemon.problems if (one.pod and one.pod.uid) == (pod and pod.uid)]


# ---- the plugin alone


def test_the_plugin_follows_the_specification_without_mesh(plugin):
    config = {"cniVersion": "1.1.0", "socket": "/nonexistent", "exemptNamespaces": ["a", "kube-system"]}
    pod = {"CNI_ARGS": "K8S_POD_NAMESPACE=shop;K8S_POD_NAME=api", "CNI_NETNS": "/proc/self/ns/net"}
    status, versions = call_plugin(plugin, "VERSION", config)
    assert status == 0
    assert {"0.3.1", "0.4.0", "1.0.0", "1.1.0"} <= set(versions["supportedVersions"])
    for command in ("CHECK", "DEL", "GC", "STATUS"):
        assert call_plugin(plugin, command, config, **pod) == (0, None)
    assert call_plugin(plugin, "DEL", "{") == (0, None)
    chained = {**config, "prevResult": RESULT}
    for command, given, variables, code in [
        ("ADD", chained, pod, 11),
        ("ADD", chained, {**pod, "CNI_ARGS": "K8S_POD_NAMESPACE=kube-system2"}, 11),
        ("ADD", chained, {**pod, "CNI_NETNS": "/nonexistent"}, 4),
        ("ADD", config, pod, 7),
        ("ADD", {**chained, "cniVersion": "0.2.0"}, pod, 1),
        ("ADD", {**chained, "padding": "x" * (1 << 20)}, pod, 5),
        ("RESIZE", chained, pod, 4),
    ]:
        status, error = call_plugin(plugin, command, given, **variables)
        assert (status, error["code"]) == (1, code), error
    for names in ("K8S_POD_NAME=dns;K8S_POD_NAMESPACE=kube-system", ""):
        assert call_plugin(plugin, "ADD", chained, CNI_ARGS=names) == (0, RESULT)


def test_the_plugin_finds_its_settings_in_any_json(plugin):
    rng = random.Random(1)

    def value(depth):
        if depth and rng.random() < 0.7:
            items = [value(depth - 1) for _ in range(rng.randrange(4))]
            return rng.choice([items, {rng.choice(texts): one for one in items}])
        return rng.choice([*texts, None, True, -1.5e30, 0])

    texts = ["", "prevResult", "exemptNamespaces", '"', "\\", '\\"}', "]", "{[", ",:", "é\n"]
    for _ in range(100):
        result = {"ips": value(3), "prevResult": value(2)}
        pairs = [("prevResult", result), ("exemptNamespaces", ["x", "a"]), *((f"k{n}", value(3)) for n in range(4))]
        rng.shuffle(pairs)
        text = json.dumps(dict(pairs), indent=rng.choice([None, 1, "\t"]), ensure_ascii=rng.random() < 0.5)
        assert call_plugin(plugin, "ADD", text, CNI_ARGS="K8S_POD_NAMESPACE=a") == (0, result)
        assert call_plugin(plugin, "ADD", text[: rng.randrange(len(text))], CNI_ARGS="K8S_POD_NAMESPACE=b")[0] == 1


# ---- the rules


@pytest.mark.parametrize("family", ["v4", "v6"])
def test_every_connection_of_a_pod_passes_its_proxy_unless_it_is_excluded(shared, family):
    node, daemon = shared
    other, excluded = node.pod(), node.pod()
    exclusions = Exclusions((9090,), (5432,), (f"{excluded.v4}/32", f"{excluded.v6}/128"), (OTHER_USER,))
    pod = started(node, daemon, exclusions=exclusions)
    here, there, elsewhere = (getattr(one, family) for one in (pod, other, excluded))
    all_ = [
        *daemon.proxy(pod),
        *map(pod.listen, (8080, 9090, 7000)),
        *map(other.listen, (80, 5432)),
        excluded.listen(81),
    ]
    assert [other.reaches(here, port, all_) for port in (8080, 20001, 9090, 7000, 15001)] == [
        20001,
        20001,
        9090,
        None,
        None,
    ]
    assert pod.reaches(there, 80, all_) == 15001
    assert pod.reaches(there, 80, all_, user=10001) == 15001, "the proxy's user ID grants nothing"
    assert pod.reaches(there, 80, all_, sock=daemon.dial(pod.uid, there)) == 80
    assert pod.reaches(there, 80, all_, user=OTHER_USER) == 80
    assert pod.reaches(there, 5432, all_) == 5432
    assert pod.reaches(elsewhere, 81, all_) == 81
    assert pod.reaches("240.0.0.1", 5432, all_) == 15001
    assert pod.reaches(here, 7000, all_) == 7000


def block_probe_source(node, pod):
    """Drop a pod's replies to the probes' fixed addresses before NAT sees them, as Cilium's host routing does."""
    rules = f"iif != {pod.link} accept; ip daddr {PROBE_SOURCE_V4} drop; ip6 daddr {PROBE_SOURCE_V6} drop;"
    node.run("nft", f"table inet {pod.link} {{ chain a {{ type filter hook prerouting priority -400; {rules} }}; }}")


def accepts_tags(pod):
    return pod.run("nft", "list", "ruleset").count("urgptr 1337") == 4  # for two families, in two chains


def test_no_probe_fails_when_a_pod_is_labelled_or_the_process_is_replaced_on_a_network_that_blocks_their_source(node):
    pod = node.pod()
    node.start_process(pod)
    block_probe_source(node, pod)
    listener, daemon = pod.listen(8081), node.daemon().start_agent()

    def probe_until(has_happened):
        def probe():
            is_last = has_happened()
            assert [node.reaches(one, 8081, [listener]) for one in (pod.v4, pod.v6)] == [8081, 8081]
            return is_last

        wait_until(probe)

    daemon.assign(pod.workload(probe_ports=(8081,)))
    probe_until(lambda: pod.has_rules and reasons(daemon, None) == ["ProbeSourceBlocked"])
    successor = node.daemon()
    with ThreadPoolExecutor() as pool:
        probe_until(pool.submit(successor.start_agent, pod.workload(probe_ports=(8081,))).done)
    assert (successor.status, successor.problems, accepts_tags(pod)) == ("ready", [], True)
    new = node.pod()
    block_probe_source(node, new)
    successor.assign(*(one.workload(probe_ports=(8081,)) for one in (pod, new)))
    assert node.call("ADD", new) == ""
    assert node.reaches(new.v4, 8081, [new.listen(8081)]) == 8081


def test_lost_packets_do_not_make_a_running_pod_join_with_blocked_probes(node):
    pod = node.pod()
    node.start_process(pod)
    block_probe_source(node, pod)
    rule = "meta nfproto ipv4 tcp dport 8081 numgen inc mod 1000 < 3 drop"
    pod.run("nft", table_script("loss", chain("a", "type filter hook input priority 0", rule)))
    listener, daemon = pod.listen(8081), node.daemon().start_agent()
    daemon.assign(pod.workload(probe_ports=(8081,)))
    wait_until(lambda: pod.has_rules)
    assert accepts_tags(pod)
    assert node.reaches(pod.v4, 8081, [listener]) == 8081


@pytest.mark.parametrize("action", ["tcp urgptr set 0", "tcp urgptr != 0 drop"])
def test_a_running_pod_joins_only_once_its_probes_can_pass_and_a_later_loss_is_reported(node, action):
    def filter_tags(rule):
        hook = "type filter hook postrouting priority 200"
        node.run("nft", table_script("network", chain("a", hook, rule)))

    def has_reported(text):
        return any(text in one.message for one in daemon.problems)

    pod = node.pod()
    node.start_process(pod)
    block_probe_source(node, pod)
    filter_tags(action)
    listener, daemon = pod.listen(8081), node.daemon().start_agent()
    daemon.assign(pod.workload(probe_ports=(8081,)))
    wait_until(lambda: has_reported("keeps running outside the mesh"))
    assert not pod.has_rules
    assert node.reaches(pod.v4, 8081, [listener]) == 8081
    filter_tags("accept")
    wait_until(lambda: pod.has_rules)
    filter_tags(action)
    wait_until(lambda: has_reported("its probes can fail"))
    assert pod.has_rules
    node.run("nft", "delete", "table", "inet", pod.link)
    wait_until(lambda: "urgptr" not in pod.run("nft", "list", "ruleset"))
    assert node.reaches(pod.v4, 8081, [listener]) == 8081


def test_a_pod_that_is_labelled_during_its_first_inspection_does_not_count_as_missed(node, tmp_path, monkeypatch):
    hook = "type filter hook postrouting priority 200"
    node.run("nft", table_script("network", chain("a", hook, "tcp urgptr set 0")))
    pod = node.pod()
    node.start_process(pod)
    block_probe_source(node, pod)
    pod.listen(8081)
    slow_nft, held = tmp_path / "slow/nft", tmp_path / "held"
    slow_nft.parent.mkdir()
    is_held = f"[ -e {held} ] && [ /proc/self/ns/net -ef {pod.path} ]"
    slow_nft.write_text(f'#!/bin/sh\nwhile {is_held}; do sleep 0.05; done\nexec {shutil.which("nft")} "$@"\n')
    slow_nft.chmod(0o755)
    held.touch()
    monkeypatch.setenv("PATH", str(slow_nft.parent), prepend=os.pathsep)
    daemon = node.daemon().start_agent()
    other = node.pod()
    node.start_process(other)
    daemon.assign(pod.workload(probe_ports=(8081,)), other.workload())
    wait_until(lambda: other.has_rules)  # so the new list has arrived
    held.unlink()
    wait_until(lambda: any("the network blocks both" in one.message for one in daemon.problems))
    assert not pod.has_rules


def test_a_successor_leaves_a_pod_with_blocked_probes_outside_but_captures_a_missed_one(node):
    def is_left_outside(daemon):
        return any("keeps running outside the mesh" in one.message for one in daemon.problems)

    node.run(
        "nft", table_script("network", chain("a", "type filter hook postrouting priority 200", "tcp urgptr set 0"))
    )
    pod = node.pod()
    node.start_process(pod)
    block_probe_source(node, pod)
    listener, daemon = pod.listen(8081), node.daemon().start_agent()
    daemon.assign(pod.workload(probe_ports=(8081,)))
    wait_until(lambda: is_left_outside(daemon))
    daemon.stop()
    missed = node.pod()
    node.start_process(missed)
    block_probe_source(node, missed)
    successor = node.daemon().start_agent(*(one.workload(probe_ports=(8081,)) for one in (pod, missed)))
    wait_until(lambda: is_left_outside(successor) and missed.has_rules)
    assert not pod.has_rules
    assert node.reaches(pod.v4, 8081, [listener]) == 8081
    node.run("nft", "delete", "table", "inet", "network")
    wait_until(lambda: pod.has_rules and "mesh-outside" not in pod.run("nft", "list", "tables"))


def test_the_test_of_a_probes_path_finds_a_rejection_and_reaches_no_application(shared):
    node, daemon = shared
    started(node, daemon)  # so the node has its rules
    pod = node.pod()
    test = partial(needed_source, node.descriptor, pod.v4, [8080, 8081], has_rules=False)
    listener = pod.listen(8081)
    assert trio.run(test) == ""
    rule = f"type filter hook input priority 0; ip saddr {PROBE_SOURCE_V4} reject with tcp reset;"
    pod.run("nft", f"table inet firewall {{ chain a {{ {rule} }}; }}")
    assert trio.run(test) == pod.v4[:-1] + "1"
    assert select.select([listener], [], [], 0)[0] == []


def test_a_pod_cannot_send_a_tagged_probe_from_the_nodes_address(shared):
    node, daemon = shared
    other, pod = node.pod(), started(node, daemon, probe_ports=(8081,))
    block_probe_source(node, pod)
    wait_until(lambda: accepts_tags(pod))
    of_node = pod.v6[:-1] + "1"  # IPv4 drops such packets by itself
    other.run("nft", TAG_ALL)
    other.run("ip", "address", "add", of_node, "dev", "lo", "nodad")
    count = f"type filter hook prerouting priority -400; ip6 saddr {of_node} tcp sport 999 counter;"
    pod.run("nft", f"table inet seen {{ chain a {{ {count} }}; }}")
    with other.socket(of_node) as forged, other.socket(other.v6) as honest:
        forged.bind((of_node, 999))
        forged.setblocking(False)
        forged.connect_ex((pod.v6, 8081))
        honest.bind((other.v6, 0))
        assert other.reaches(pod.v6, 8081, [pod.listen(8081)], sock=honest) is None
    assert "packets 0 " in pod.run("nft", "list", "table", "inet", "seen")


@pytest.mark.parametrize("is_tagged", [False, True])
@pytest.mark.parametrize("family", ["v4", "v6"])
def test_only_kubelets_probes_bypass_the_proxy(shared, family, is_tagged):
    node, daemon = shared
    other, pod = node.pod(), started(node, daemon, probe_ports=(8080, 8081))
    address = getattr(pod, family)
    other.run("nft", TAG_ALL)
    if is_tagged:
        block_probe_source(node, pod)
        wait_until(lambda: accepts_tags(pod))
    all_ = [*daemon.proxy(pod), *map(pod.listen, (8080, 8081, 7000))]
    assert [node.reaches(address, port, all_) for port in (8080, 8081, 7000)] == [8080, 8081, None]
    assert [node.reaches(address, port, all_, user=OTHER_USER) for port in (8080, 8081)] == [20001, None]
    assert [other.reaches(address, port, all_) for port in (8080, 8081)] == [20001, None]
    target = f"ip to {pod.v4}" if family == "v4" else f"ip6 to [{pod.v6}]"
    node_port = f"""table inet node-port {{
        chain a {{ type nat hook prerouting priority -100; tcp dport 30080 dnat {target}:8080; }}
        chain b {{ type nat hook output priority -100; tcp dport 30080 dnat {target}:8080; }}
        chain c {{ type nat hook postrouting priority 100; masquerade; }}
    }}"""
    node.run("nft", "-f", "-", given=node_port)
    of_node = getattr(other, family)[:-1] + "1"
    assert [caller.reaches(of_node, 30080, all_) for caller in (other, node)] == [20001, 20001]
    node.run("nft", "delete", "table", "inet", "node-port")


def test_a_node_port_gives_way_to_a_listener_on_the_node(shared):
    node, daemon = shared
    other, pod = node.pod(), started(node, daemon)
    address = other.v4[:-1] + "1"
    daemon.send(pod.workload(), node_ports=(NodePort(address=address, port=61000, uid=pod.uid, proxy_port=20001),))
    wait_until(lambda: other.reaches(address, 61000, daemon.proxy(pod)) == 20001)
    with node.listen(61000) as own:
        wait_until(lambda: other.reaches(address, 61000, [own, *daemon.proxy(pod)]) == 61000)
        wait_until(lambda: reasons(daemon, pod) == ["NodePortInUse"])
    wait_until(lambda: other.reaches(address, 61000, daemon.proxy(pod)) == 20001)


def test_a_pod_in_a_user_namespace_joins_and_a_missing_source_ip_is_reported(shared):
    node, daemon = shared
    pod = node.pod(flags=["--map-root-user"])
    daemon.assign(pod.workload(preserves_source_ip=True))
    assert node.call("ADD", pod) == ""
    assert node.pod().reaches(pod.v4, 8080, [*daemon.proxy(pod), pod.listen(8080)]) == 20001
    expected = [] if "ttl set" in pod.run("nft", "list", "ruleset") else ["SourceIPNotPreserved"]
    wait_until(lambda: reasons(daemon, pod) == expected)


def test_the_rules_follow_the_services(shared):
    node, daemon = shared
    other, pod = node.pod(), started(node, daemon, services=(WorkloadService("api_shop", 20001),))
    application = pod.listen(9000)
    assert other.reaches(pod.v4, 9000, [application]) is None
    daemon.assign(pod.workload((API, WorkloadService("admin_shop", 20002, (WorkloadPort("", 80, 9000),)))))
    wait_until(lambda: len(daemon.proxy(pod)) == 3)
    wait_until(lambda: any("admin_shop" in message.services for message in daemon.admitted if message.uid == pod.uid))
    assert other.reaches(pod.v4, 9000, [application, *daemon.proxy(pod)]) == 20002


def test_a_sidecars_rules_need_no_services(shared):
    node, _ = shared
    other, pod = node.pod(), node.pod()
    command = ("setpriv", "--bounding-set=-all,+net_admin", sys.executable, "-m", "agent", "k8s", "redirect")
    pod.run(*command, '-exclusions={"inbound_ports": [9090]}')
    proxy = [pod.listen(port, SIDECAR_UID) for port in (15001, 15006, 15021, 20001)]
    all_ = [*proxy, *map(pod.listen, (8080, 9090)), other.listen(80)]
    for here, there in ((pod.v4, other.v4), (pod.v6, other.v6)):
        ports = (8080, 15001, 15021, 9090, 20001)
        assert [other.reaches(here, port, all_) for port in ports] == [15006, 15006, 15021, 9090, 20001]
        assert [pod.reaches(there, 80, all_, user=user) for user in (0, SIDECAR_UID)] == [15001, 80]
    among_proxy_ports = pod.listen(20002)
    with other.socket(pod.v4) as client:
        client.setblocking(False)
        client.connect_ex((pod.v4, 20002))
        assert other.reaches(pod.v4, 20001, [*all_, among_proxy_ports]) == 20001  # so the earlier packet has arrived
        assert select.select([among_proxy_ports], [client], [], 0) == ([], [], [])
    with pytest.raises(subprocess.CalledProcessError):
        pod.run(*command, '-exclusions={"outbound_networks": ["10.0.0.0/8 } accept"]}')


@pytest.mark.parametrize("mode", ["node", "sidecar"])
def test_istios_ports_lead_to_the_proxy_unless_the_application_listens_there(shared, mode):
    node, daemon = shared
    other, pod = node.pod(), started(node, daemon) if mode == "node" else node.pod()
    if mode == "sidecar":
        pod.run(sys.executable, "-m", "agent", "k8s", "redirect", "-exclusions={}")
    all_ = [*(daemon.proxy(pod) if mode == "node" else [pod.listen(15001, SIDECAR_UID)]), pod.listen(15000)]
    for loopback, own in (("127.0.0.1", pod.v4), ("::1", pod.v6)):
        reached = [pod.reaches(loopback, port, all_) for port in (15021, 15020, 15000, 15022)]
        assert reached == [15001, 15001, 15000, None]
        assert [other.reaches(own, port, all_) for port in (15020, 15021)] == [None, None]
    all_.append(pod.listen(15020))
    wait_until(lambda: pod.reaches("127.0.0.1", 15020, all_) == 15020)
    assert "RulesRestored" not in reasons(daemon, pod)


def test_an_open_port_bypasses_the_proxy_for_its_sources(shared):
    node, daemon = shared
    api_server, other = node.pod(), node.pod()
    sources = (api_server.v4, api_server.v6)
    pod = started(node, daemon, open_ports=(9000,), api_server_ports=(9443,), api_server_sources=sources)
    listeners = [*map(pod.listen, (9000, 9001, 9443))]
    for address in (pod.v4, pod.v6):
        assert [api_server.reaches(address, port, listeners) for port in (9000, 9001, 9443)] == [9000, None, 9443]
        assert [other.reaches(address, port, listeners) for port in (9000, 9001, 9443)] == [9000, None, None]


def test_only_a_sidecars_own_empty_datagram_opens_a_port(shared):
    node, _ = shared
    api_server, other, pod = node.pod(), node.pod(), node.pod()
    pod.run("nft", "-f", "-", given=sidecar_rules(Exclusions(), [api_server.v4]))
    listeners = [pod.listen(15006, SIDECAR_UID), *map(pod.listen, (9000, 9443))]

    def send(user, source, address, port, data=""):
        script = f"s.bind(({source!r}, 0)); s.sendto({data.encode()}, ({address!r}, {port}))"
        script = f"import os, socket; os.setuid({user}); s = socket.socket(type=socket.SOCK_DGRAM)\ntry: {script}"
        pod.run(sys.executable, "-IS", "-c", f"{script}\nexcept PermissionError: pass")

    send(OTHER_USER, OPEN_ADDRESS, OPEN_ADDRESS, 9000)
    send(SIDECAR_UID, "0.0.0.0", OPEN_ADDRESS, 9000)
    send(SIDECAR_UID, OPEN_ADDRESS, OPEN_ADDRESS, 9000, "ping")
    assert other.reaches(pod.v4, 9000, listeners) == 15006
    send(SIDECAR_UID, OPEN_ADDRESS, OPEN_ADDRESS, 9000)
    send(SIDECAR_UID, API_SERVER_ADDRESS, API_SERVER_ADDRESS, 9443)
    assert [other.reaches(address, 9000, listeners) for address in (pod.v4, pod.v6)] == [9000, 9000]
    assert [caller.reaches(pod.v4, 9443, listeners) for caller in (api_server, other)] == [9443, 15006]


# ---- ADD and DEL


def test_a_pod_starts_only_if_it_is_protected_or_known_to_be_outside_the_mesh(shared):
    node, daemon = shared
    plain, pod = node.pod(), node.pod()
    daemon.assign()
    assert node.call("ADD", plain) == ""
    assert not plain.has_rules
    assert not daemon.has_namespace(plain)
    daemon.meshed = None
    assert "the controller is down" in node.call("ADD", pod)
    assert node.call("ADD", node.pod("kube-system")) == ""
    assert node.call("ADD", node.pod(uid="a" * 32)) == "", "a static pod"
    daemon.assign(meshed=[pod.workload(probe_ports=(70000,))])
    assert "port 70000" in node.call("ADD", pod)
    daemon.assign(meshed=[pod.workload()])
    assert node.call("ADD", pod) == node.call("CHECK", pod) == ""
    assert pod.has_rules


def test_a_late_deletion_of_an_earlier_sandbox_leaves_the_new_one_alone(shared):
    node, daemon = shared
    first = started(node, daemon)
    second = node.pod(uid=first.uid)
    assert node.call("ADD", second) == node.call("DEL", first) == ""
    assert second.reaches("192.0.2.1", 80, daemon.proxy(second)) == 15001
    daemon.assign()
    assert node.call("DEL", second) == ""
    wait_until(lambda: not daemon.has_namespace(second))


# ---- running pods


def test_a_running_pod_joins_and_leaves_only_on_confirmation(shared):
    node, daemon = shared
    pod, system, other = node.pod(), node.pod("kube-system"), node.pod()
    daemon.assign()
    assert node.call("ADD", pod) == ""
    node.start_process(pod)
    node.start_process(system)
    server = other.listen(80)
    earlier = pod.socket(other.v4)
    earlier.connect((other.v4, 80))
    daemon.assign(system.workload(), pod.workload())
    wait_until(lambda: pod.has_rules)
    with server.accept()[0] as accepted:
        earlier.sendall(b"x")
        assert accepted.recv(1) == b"x"
    assert pod.reaches(other.v4, 80, [server, *daemon.proxy(pod)]) == 15001
    assert not daemon.has_namespace(system), "the agent cannot name an exempt pod"
    daemon.meshed = None
    daemon.send()
    wait_until(lambda: reasons(daemon, pod) == ["EnrollmentFailed"])
    assert pod.has_rules
    daemon.assign()
    wait_until(lambda: not pod.has_rules)
    assert pod.reaches(other.v4, 80, [server]) == 80


def connected(client, server, address, port, mark=0):
    """Return both ends of a new connection."""
    listener, sock = server.listen(port), client.socket(address)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, mark)
    sock.connect((address, port))
    ends = sock, listener.accept()[0]
    server.sockets.append(ends[1])
    for end in ends:
        end.settimeout(PATIENCE_S)
    return ends


def is_open(ends):
    try:
        ends[0].sendall(b"x")
        return ends[1].recv(1) == b"x"
    except ConnectionError:
        return False


def test_a_pod_that_the_plugin_missed_is_cut_off_and_reported_even_without_a_proxy(shared):
    node, daemon = shared
    unlabelled, witness, other = node.pod(), node.pod(), node.pod()
    missed = node.pod(uid=str(uuid.uuid4()))  # the node does not show it yet
    node.start_process(unlabelled)
    node.start_process(witness)
    daemon.assign(missed.workload(), witness.workload())
    wait_until(lambda: witness.has_rules)  # so the list has arrived
    daemon.meshed = None  # the agent serves no further pod
    ports = itertools.count(7000)
    unprotected = [
        *(connected(missed, other, address, next(ports)) for address in (other.v4, other.v6)),
        *(connected(other, missed, address, next(ports)) for address in (missed.v4, missed.v6)),
    ]
    kept = [
        *(connected(missed, missed, address, next(ports)) for address in ("127.0.0.2", "::1", missed.v4)),
        connected(missed, other, other.v4, next(ports), mark=SOCKET_MARK),
        connected(unlabelled, other, other.v4, next(ports)),
    ]
    node.add_log_folder(missed)
    node.start_process(missed)
    wait_until(lambda: reasons(daemon, missed) == ["StartedUnprotected", "EnrollmentFailed"])
    assert not any(map(is_open, unprotected))
    assert missed.reaches(other.v4, 80, [other.listen(80)]) is None
    assert other.reaches(missed.v4, 8080, [missed.listen(8080)]) is None
    daemon.assign(missed.workload(), unlabelled.workload())
    wait_until(lambda: unlabelled.has_rules and len(daemon.proxy(missed)) == 2)
    assert all(map(is_open, kept))
    assert "StartedUnprotected" not in reasons(daemon, unlabelled)


def test_removed_rules_and_listeners_are_restored(shared):
    node, daemon = shared
    other, pod = node.pod(), started(node, daemon, probe_ports=(8081,))
    application = pod.listen(8081)
    pod.run("nft", "flush", "chain", "inet", "mesh-node", "guard")
    node.run("nft", "delete", "table", "inet", "mesh-probes")
    wait_until(lambda: reasons(daemon, pod) == reasons(daemon, None)[-1:] == ["RulesRestored"])
    assert [caller.reaches(pod.v4, 8081, [application]) for caller in (other, node)] == [None, 8081]
    daemon.listeners[pod.uid, 20001].shutdown(socket.SHUT_RDWR)
    wait_until(lambda: ":20001" in pod.run("ss", "-Hltn"))


# ---- the life cycle


def test_pods_stay_protected_while_mesh_is_down_and_are_served_when_it_returns(node):
    daemon = node.daemon()
    wait_until(lambda: daemon.status == "waiting for the node agent")
    assert json.loads(node.config.read_text()) == PRIMARY, "Mesh's servers may need other pods to start"
    daemon.start_agent()
    pod, new, other = started(node, daemon), node.pod(), node.pod()
    server = other.listen(80)
    daemon.stop_agent()
    assert "the node agent is not running" in node.call("ADD", new)
    daemon.stop(signal.SIGKILL)
    (node.folder / "host/plugin.sock").unlink()  # as after a reboot
    assert "Mesh is not running on this node" in node.call("ADD", new)
    assert node.call("DEL", new) == node.call("ADD", node.pod("kube-system")) == ""
    assert pod.reaches(other.v4, 80, [server]) is None
    node.rewrite_config()
    pod.run("nft", "-f", Path(__file__).with_name("first_rules.nft"))  # of an earlier version, with another proxy port
    daemon.start()
    wait_until(lambda: "mesh-cni" in node.config.read_text())
    daemon.start_agent(pod.workload())
    wait_until(lambda: len(daemon.proxy(pod)) == 2 and reasons(daemon, None) == ["CniConflict"])
    assert pod.reaches(other.v4, 80, [server, *daemon.proxy(pod)]) == 15001
    assert wait_until(lambda: other.reaches(pod.v4, 8080, daemon.proxy(pod))) == 20001


def test_with_the_guard_only_the_known_pods_of_the_mesh_wait_while_mesh_is_down(node):
    daemon = node.daemon("-guard").start_agent()
    known, other, listed = started(node, daemon), node.pod(), node.folder / "bin/mesh-cni.pods"
    wait_until(lambda: known.uid in listed.read_text())
    for stop in (daemon.stop_agent, daemon.stop):
        stop()
        assert "is not running" in node.call("ADD", known)
        assert node.call("ADD", other) == ""
    node.daemon()
    wait_until(lambda: not listed.exists())
    assert "is not running" in node.call("ADD", other)


def test_a_slow_enrollment_delays_a_new_pod_but_does_not_fail_its_sandbox(node):
    daemon = node.daemon().start_agent()
    daemon.slow_responses = 5
    pod = started(node, daemon)
    assert pod.has_rules
    wait_until(lambda: reasons(daemon, pod))
    assert [one.message for one in daemon.problems] == ["still waiting, because its proxy is starting"]


def test_an_upgrade_moves_the_plugin_to_the_new_process_and_only_uninstalling_removes_it(node):
    old = node.daemon().start_agent()
    pod = started(node, old, probe_ports=(8081,))
    new = node.daemon("-own-config").start_agent(pod.workload(probe_ports=(8081,)))
    wait_until(lambda: len(new.proxy(pod)) == 2)
    node.rewrite_config()
    second = node.pod()
    new.assign(pod.workload(), second.workload())
    assert node.call("ADD", second) == ""
    node.start_process(second)
    assert second.has_rules
    old.stop()
    assert pod.reaches("192.0.2.1", 80, new.proxy(pod)) == 15001
    remover = node.daemon("-uninstall")
    wait_until(lambda: remover.status == "ready")
    remover.stop()
    new.stop()
    assert {path.name: json.loads(path.read_text()) for path in node.config.parent.iterdir()} == {
        node.config.name: PRIMARY
    }
    assert [one.run("nft", "list", "tables") for one in (node, pod, second)] == ["", "", ""]
