from ipaddress import ip_interface
from pathlib import Path

import pytest

from agent.common.config import load
from agent.common.config.interfaces import InterfaceAddress, interface_addresses
from agent.common.config.sockaddr import expand
from mesh.errors import ConfigError

HOST = (
    InterfaceAddress("lo", ip_interface("127.0.0.1/8"), frozenset(("up", "loopback"))),
    InterfaceAddress("eth0", ip_interface("10.1.0.5/16"), is_default=True),
    InterfaceAddress("eth0", ip_interface("fd00::5/64"), is_default=True),
    InterfaceAddress("eth1", ip_interface("192.168.7.9/24")),
    InterfaceAddress("eth1", ip_interface("fe80::9/64")),
    InterfaceAddress("eth2", ip_interface("8.8.4.4/24")),
    InterfaceAddress("eth4", ip_interface("192.0.2.4/24")),  # for documentation: nobody can be reached there
    InterfaceAddress("eth3", ip_interface("10.9.0.1/8"), frozenset()),  # down
)


@pytest.mark.parametrize(
    ("template", "text"),
    [
        ("10.0.0.1", "10.0.0.1"),
        ("{{ GetPrivateIP }}", "10.1.0.5"),
        ("{{GetPublicIP}}", "8.8.4.4"),
        ('{{ GetInterfaceIP "eth1" }}', "192.168.7.9"),
        ("{{ GetInterfaceIPs `eth0` }}", "10.1.0.5 fd00::5"),
        ("{{ GetPrivateIPs }}", "10.1.0.5 fd00::5 192.168.7.9"),
        ('{{ GetInterfaceIP "eth[12]" }}', "192.168.7.9"),
        ('{{ GetInterfaceIP "et.1$" }}', "192.168.7.9"),
        ('127.0.0.1 {{ GetInterfaceIP "vpn0" }}', "127.0.0.1"),
        ('{{- GetAllInterfaces | include "network" "192.168.0.0/16" | attr "address" -}}', "192.168.7.9"),
        ('{{GetAllInterfaces | include "name" "eth" | exclude "type" "IPv6" | sort "-address" | attr "name"}}', "eth1"),
        ('{{GetPrivateInterfaces | include "rfc" "1918" | sort "size" | join "address" "," }}', "10.1.0.5,192.168.7.9"),
        ('{{GetAllInterfaces | include "flags" "up|forwardable" | offset 1 | limit 1 | attr "string" }}', "fd00::5/64"),
        ('{{ GetDefaultInterfaces | include "type" "IPv4" | attr "address" }} 127.0.0.1', "10.1.0.5 127.0.0.1"),
        ('{{ GetAllInterfaces | sort "name" | unique "name" | join "name" " " }}', "eth0 eth1 eth2 eth3 eth4 lo"),
    ],
)  # fmt: skip
def test_address_templates_are_evaluated(template: str, text: str) -> None:
    assert expand(template, lambda: HOST) == text


@pytest.mark.parametrize(
    ("template", "problem"),
    [
        ("{{ GetPrivteIP }}", "did you mean GetPrivateIP?"),
        ('{{ GetInterfaceIP "eth9" }}', "no interface of this host has such an address"),
        ('{{ GetInterfaceIP "eth" }}', "no interface of this host has such an address"),
        ('10.0.0.1 {{ GetInterfaceIP "eth9" }}:8301', "no interface of this host has such an address"),
        ("{{ GetInterfaceIP }}", "invalid arguments"),
        ("{{ GetAllInterfaces }}", 'end it with | attr "address"'),
        ('{{ GetAllInterfaces | include "flags" "green" | attr "address" }}', "unknown argument 'green'"),
        ('{{ GetPrivateIP | attr "address" }}', "attr is not allowed at this position"),
        ("{{ GetPrivateIP", "without its }}"),
        ("{{ }}", "unknown function"),
        ('{{ GetInterfaceIP "eth0 }}', "cannot parse"),
    ],
)
def test_an_invalid_template_is_reported(template: str, problem: str) -> None:
    with pytest.raises(ConfigError) as caught:
        expand(template, lambda: HOST)
    assert problem in str(caught.value)


def test_templates_are_accepted_in_every_address_setting(tmp_path: Path) -> None:
    path = tmp_path / "a.hcl"
    path.write_text("""
        data_dir = "/d"
        bind_addr = "{{ GetPrivateIP }}"
        client_addr = "127.0.0.1 {{ GetInterfaceIP `eth1` }}"
        retry_join = ["one", "{{ GetPrivateInterfaces | include `type` `ipv4` | join `address` ` ` }}"]
    """)
    config = load({}, [path], find_interfaces=lambda: HOST)
    assert (config.bind_address, config.advertise_address) == ("10.1.0.5", "10.1.0.5")
    assert config.client_binds("dns") == (("127.0.0.1", 8600), ("192.168.7.9", 8600))
    assert config.retry_join == ("one", "10.1.0.5", "192.168.7.9")
    path.write_text('data_dir = "/d"\nbind_addr = "{{ GetPrivateIPs }}"')
    with pytest.raises(ConfigError, match=r"a\.hcl:2: bind_addr: '10.*' is not an IP address"):
        load({}, [path], find_interfaces=lambda: HOST)


def test_host_addresses_are_read_from_the_kernel() -> None:
    loopback = [one for one in interface_addresses() if "loopback" in one.flags]
    assert "127.0.0.1/8" in {str(one.ip) for one in loopback}
