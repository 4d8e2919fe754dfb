"""Shell commands that add and remove the firewall rules of VPNs, for a tunnel's interface and the host's address."""


def tailscale(interface, address):
    """Return the input rules of tailscaled, as its `util/linuxfw` has them."""
    rules = (
        f"-i lo -s {address} -j ACCEPT",
        f"-i {interface} -j ACCEPT",
        f"! -i {interface} -s 100.115.92.0/23 -j RETURN",
        f"! -i {interface} -s 100.64.0.0/10 -j DROP",
    )
    add = "-N ts-input", *(f"-A ts-input {rule}" for rule in rules), "-I INPUT -j ts-input"
    remove = "-D INPUT -j ts-input", "-F ts-input", "-X ts-input"
    return tuple(" && ".join(f"iptables {step}" for step in steps) for steps in (add, remove))


def wg_quick(interface, address):
    """Return the rule that wg-quick adds for a tunnel with the default route. For other tunnels it adds none."""
    family = "ip6" if ":" in address else "ip"
    rule = f"iifname != {interface} {family} daddr {address} fib saddr type != local drop"
    chain = f"chain preraw {{ type filter hook prerouting priority -300; {rule}; }}"
    return f"nft 'table {family} wg-quick {{ {chain}; }}'", f"nft delete table {family} wg-quick"
