"""The pure parts of the CNI process. `tests/k8s/host/test_cni.py` runs the rules in a kernel."""

import json

import pytest

from mesh.errors import ConfigError
from mesh.kubernetes.cni.inventory import is_static, pod_of_log_folder, uid_of_cgroups
from mesh.kubernetes.cni.messages import PodRef
from mesh.kubernetes.cni.network_config import advice, own_copy, parse, plugin_entry, with_plugin, without_plugin
from mesh.kubernetes.cni.rules import node_rules, sidecar_rules
from mesh.kubernetes.settings import Exclusions
from mesh.kubernetes.workload import Workload, WorkloadPort, WorkloadService

UID = "0b1c2d3e-4f50-6172-8394-a5b6c7d8e9f0"
ENTRY = plugin_entry("/run/plugin.sock", ["mesh-system"])
CHAIN = {"cniVersion": "1.0.0", "name": "pods", "disableCheck": True, "plugins": [{"type": "bridge", "mtu": 1400}]}
SINGLE = {"cniVersion": "0.3.1", "name": "pods", "type": "bridge"}


def file(name, content):
    return parse(name, json.dumps(content).encode())


@pytest.mark.parametrize(("name", "content"), [("10-a.conflist", CHAIN), ("10-a.conf", SINGLE), ("10-a.json", SINGLE)])
def test_the_plugin_is_added_once_and_removed_without_a_trace(name, content):
    original = file(name, content)
    installed = with_plugin(original, ENTRY)
    assert installed.name == "10-a.conflist"
    assert [one["type"] for one in installed.plugins] == ["bridge", "mesh-cni"]
    assert (installed.content["name"], installed.content["cniVersion"]) == ("pods", content["cniVersion"])
    stored = parse(installed.name, b"\xef\xbb\xbf" + installed.encode().replace(b"\n", b"\r\n"))
    assert with_plugin(stored, ENTRY) == installed
    assert with_plugin(with_plugin(original, plugin_entry("/older.sock", [])), ENTRY) == installed
    assert without_plugin(stored) == original


@pytest.mark.parametrize("name", ["a.conflist", "a.conf"])
def test_a_plugin_that_another_program_appends_is_kept(name):
    installed = with_plugin(file(name, CHAIN if name.endswith("list") else SINGLE), ENTRY)
    extended = file(installed.name, {**installed.content, "plugins": [*installed.plugins, {"type": "other"}]})
    assert [one["type"] for one in with_plugin(extended, ENTRY).plugins] == ["bridge", "other", "mesh-cni"]
    assert [one["type"] for one in without_plugin(extended).plugins] == ["bridge", "other"]


@pytest.mark.parametrize(
    "data", [b"", b"\xff", b"[" * 100_000, b"[]", b"{}", b'{"plugins": []}', b'{"plugins": [1]}', b'{"plugins": [{}]}']
)
@pytest.mark.parametrize("name", ["a.conflist", "a.conf"])
def test_an_invalid_configuration_is_rejected_by_name(name, data):
    with pytest.raises(ConfigError, match=name):
        parse(name, data)


def test_configurations_that_cannot_take_the_plugin_are_rejected():
    with pytest.raises(ConfigError, match="set cniVersion"):
        with_plugin(file("a.conf", {**SINGLE, "cniVersion": "0.2.0"}), ENTRY)
    assert own_copy(file("10-a.conf", SINGLE), ENTRY).name == "00-mesh.conflist"
    for first in (file("00-a.conf", SINGLE), file("00-multus.conf", {**SINGLE, "type": "multus-shim"})):
        with pytest.raises(ConfigError, match="cniOwnConfig"):
            own_copy(first, ENTRY)


def test_only_cilium_gets_advice():
    assert "socketLB" in advice(file("a.conflist", {**CHAIN, "plugins": [{"type": "cilium-cni"}]}))
    assert advice(file("a.conflist", CHAIN)) == ""


@pytest.mark.parametrize(
    "path",
    [
        f"/kubepods/burstable/pod{UID}/abc",
        f"/../../pod{UID}/abc",
        f"/kubepods.slice/kubepods-pod{UID.replace('-', '_')}.slice/cri-containerd-abc.scope",
        f"/kubepods/pod{UID}/abc/kubepods/pod{UID.replace('0', '1')}",  # a cluster inside a pod
    ],
)
def test_a_process_belongs_to_the_outermost_pod_of_its_cgroup(path):
    assert uid_of_cgroups(f"1:net_cls:/\n0::{path}\n") == UID


def test_static_pods_and_host_processes_are_not_pods_of_the_mesh():
    assert pod_of_log_folder(f"shop_api.v1-0_{UID}") == PodRef("shop", "api.v1-0", UID)
    assert pod_of_log_folder(f"shop_api_{'a' * 32}") is None
    assert (is_static("a" * 32), is_static(UID), is_static("")) == (True, False, False)
    assert uid_of_cgroups("0::/system.slice/kubelet.service\n") == ""


def rules(*services, **exclusions):
    return node_rules(Workload(UID, "shop", "api", "api", services, exclusions=Exclusions(**exclusions)))


def test_the_first_of_two_services_receives_their_common_port():
    services = (
        WorkloadService(name, port, (WorkloadPort("", 80, 8080),)) for name, port in (("b", 20002), ("a", 20001))
    )
    (line,) = (line for line in rules(*services).splitlines() if "dport 8080" in line)
    assert line.endswith("redirect to :20002")


@pytest.mark.parametrize(
    "exclusions",
    [{"inbound_ports": (0,)}, {"outbound_ports": (65536,)}, {"users": (-1,)}, {"outbound_networks": ("10.0.0.0/8 }",)}],
)
def test_invalid_exclusions_are_rejected_in_both_modes(exclusions):
    with pytest.raises(ConfigError):
        rules(**exclusions)
    with pytest.raises(ConfigError):
        sidecar_rules(Exclusions(**exclusions))


def test_no_text_of_a_workload_reaches_the_rules():
    service = WorkloadService("text", 20001, (WorkloadPort("text", 80, 8080, "text"),))
    assert "text" not in rules(service, outbound_networks=("fd00::1%text\n/128",))
