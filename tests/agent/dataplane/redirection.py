"""A transparent listener, and the nftables rules that redirect connections to it."""

from mesh.proxy.sidecar_config import OutboundListener, TargetConfig

TRANSPARENT = OutboundListener(
    "127.0.0.1", 15001, TargetConfig("original-destination", (), plain=True), role="transparent"
)

APPLICATION_USER = 4242
# What the application's user dials, and port 7 of anybody.
RULES = f"""
table inet redirected {{
  chain output {{
    type nat hook output priority -100;
    tcp dport 7 redirect to :15001
    meta skuid {APPLICATION_USER} ip daddr != 127.0.0.0/8 meta l4proto tcp redirect to :15001
    meta skuid {APPLICATION_USER} ip6 daddr != ::1 meta l4proto tcp redirect to :15001
  }}
}}
"""
