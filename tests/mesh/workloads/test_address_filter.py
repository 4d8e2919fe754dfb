"""The egress rules of a unit with `IPAddressDeny=`."""

import pytest

from mesh.workloads.address_filter import filtered_networks
from mesh.workloads.unit_rules import Cgroup, UnitPorts, _egress_chains


@pytest.mark.parametrize(
    ("denied", "allowed", "blocked"),
    [
        ("", "10.0.0.0/8", ""),
        ("10.1.0.0/16 10.0.0.1/8 fd00::/8", "", "10.0.0.0/8 fd00::/8"),
        ("10.0.0.0/8", "10.0.0.0/10 192.0.2.0/24 ::/0", "10.64.0.0/10 10.128.0.0/9"),
        ("10.1.0.0/16", "10.0.0.0/8", ""),
    ],
)
def test_an_allowed_network_wins_over_a_denied_one(denied, allowed, blocked):
    assert filtered_networks(denied.split(), allowed.split()) == tuple(blocked.split())


@pytest.mark.parametrize(("blocked", "verdict"), [("10.0.0.0/8", "redirect to :15001"), ("127.0.0.0/8", "tcp reset")])
def test_a_denied_hosts_port_is_redirected_or_else_closed(blocked, verdict):
    unit = UnitPorts(
        cgroup=Cgroup(path="system.slice/web.service", level=2, inode=1),
        outbound=15001,
        egress_mode="redirect",
        egress_ports=(443,),
        blocked_networks=(blocked,),
    )
    rules = [rule for rule in _egress_chains([unit], (), is_owned=True).splitlines() if "dport { 443 }" in rule]
    assert [rule for rule in rules if rule.endswith(verdict)]
