"""The agent follows a new address of its interface, and no other."""

from ipaddress import ip_interface

import pytest
from msgspec.structs import replace

from agent.common.config import AgentConfig
from agent.common.config.interfaces import InterfaceAddress
from agent.common.config.moved_address import record_interface, recorded_interface, with_current_address


def host(*addresses):
    return [InterfaceAddress(one.split()[0], ip_interface(one.split()[1])) for one in addresses]


@pytest.mark.parametrize(
    ("now", "expected"),
    [
        (["wg0 10.0.0.9"], "10.0.0.9"),
        (["wg0 10.0.0.9", "wg0 10.0.0.2", "wg0 fd00::1", "wg0 169.254.0.1", "eth0 192.0.2.1"], "10.0.0.9"),
        (["wg0 10.0.0.9", "eth0 10.0.0.1"], "10.0.0.1"),
        (["eth0 192.0.2.1"], "10.0.0.1"),
        (["wg0 10.0.0.2"], "10.0.0.1"),
        (["wg0 10.0.0.8", "wg0 10.0.0.9"], "10.0.0.1"),
    ],
    ids=["replaced", "among others", "still there", "the VPN is down", "a floating address", "ambiguous"],
)
def test_only_the_one_new_address_of_the_interface_replaces_bind_addr(tmp_path, now, expected):
    config = AgentConfig(
        node_name="a",
        data_dir=str(tmp_path),
        bind_address="10.0.0.1",
        advertise_address="10.0.0.1",
        advertise_address_wan="198.51.100.1",
    )
    assert with_current_address(config, host(*now)) == config
    record_interface(config, host("wg0 10.0.0.1", "wg0 10.0.0.2", "eth0 192.0.2.1"))
    moved = with_current_address(config, host(*now))
    assert (moved.bind_address, moved.advertise_address) == (expected, expected)
    assert moved.advertise_address_wan == "198.51.100.1"


def test_a_host_that_has_moved_keeps_its_last_address_while_the_interface_is_down(tmp_path):
    config = AgentConfig(node_name="a", data_dir=str(tmp_path), bind_address="10.0.0.1")
    down = host("eth0 192.0.2.1")
    for address in ("10.0.0.1", "10.0.0.9", "10.0.0.8", "10.0.0.1"):
        record_interface(config, host(f"wg0 {address}"))
        record_interface(config, down)
        assert with_current_address(config, down).bind_address == address
        assert recorded_interface(config) == "wg0"
    assert not recorded_interface(replace(config, bind_address="10.0.0.11"))
