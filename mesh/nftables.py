"""Parts of `nft -f` scripts, for pods, containers and units."""

from collections.abc import Iterable
from typing import Final

# Only new connections are affected, so those that were open when a workload joined the mesh continue.
SYN: Final = "tcp flags & (syn | ack) == syn"
UDP_REPLIES: Final = "meta l4proto udp ct direction reply accept"
NAT_OUTPUT: Final = "type nat hook output priority -101"  # before iptables, because the first translation wins


def chain(name: str, hook: str, *rules: str) -> str:
    """Return a base chain. `hook` is its type, hook and priority."""
    return f"    chain {name} {{\n" + "".join(f"        {line}\n" for line in (f"{hook};", *rules)) + "    }\n"


def set_rule(template: str, elements: Iterable[object]) -> list[str]:
    """Return the rule with a set of the elements in place of `{}`, or no rule if there are none."""
    listed = ", ".join(map(str, elements))
    return [template.format(f"{{ {listed} }}")] if listed else []


def guard_chain(allowed: Iterable[str]) -> str:
    """Return the chain that rejects all other inbound connections, including those that conntrack did not track."""
    hook = "type filter hook input priority -1"
    return chain("guard", hook, "iif lo accept", *allowed, f"{SYN} reject with tcp reset")
