"""The configuration keys of the `gossip_lan` and `gossip_wan` sections."""

from msgspec.structs import replace

from agent.common.config.key_types import Key

# Consul's six keys, then further settings named as in memberlist and Serf.
_KEYS = {
    "gossip_interval": Key("duration", "Time between gossip rounds.", "gossip_interval_s", 0.001),
    "gossip_nodes": Key("integer", "Number of members that each gossip round is sent to.", "gossip_nodes", 1, 64),
    "probe_interval": Key(
        "duration",
        "Time between failure-detection probes. Each probe checks one member.",
        "probe_interval_s",
        0.001,
    ),
    "probe_timeout": Key(
        "duration",
        "Time to wait for an ack before probing indirectly. Must be less than `probe_interval`.",
        "probe_timeout_s",
        0.001,
    ),
    "retransmit_mult": Key(
        "integer",
        "Number of retransmissions of a broadcast, multiplied by the logarithm of the pool size.",
        "retransmit_multiplier",
        1,
        64,
    ),
    "suspicion_mult": Key(
        "integer",
        "Scales how long a member stays suspect before it is marked as failed. The time also grows with the "
        "logarithm of the pool size.",
        "suspicion_multiplier",
        1,
        64,
    ),
    "awareness_max_multiplier": Key(
        "integer",
        "Maximum factor by which an overloaded member slows down its own probes.",
        "awareness_score_max",
        0,
        64,
    ),
    "broadcast_timeout": Key(
        "duration", "Time that a leaving member waits for its leave broadcast to be sent.", "broadcast_timeout_s"
    ),
    "dead_node_reclaim_time": Key(
        "duration", "Time after which another node may take a failed member's name.", "dead_reclaim_s"
    ),
    "gossip_to_the_dead_time": Key(
        "duration",
        "Time for which a failed member still receives gossip, so that it can refute the failure.",
        "gossip_to_the_dead_s",
    ),
    "indirect_checks": Key(
        "integer", "Number of members asked to probe indirectly when a probe gets no ack.", "indirect_probes", 0, 64
    ),
    "label": Key("text", "Label that separates pools on a shared network. Must be the same on all members.", "label"),
    "leave_propagate_delay": Key(
        "duration", "Time that a leaving member keeps running so that its leave can propagate.", "leave_propagate_s"
    ),
    "min_queue_depth": Key(
        "integer", "Minimum capacity of the broadcast queue. Larger pools get a larger queue.", "queue_depth_min", 1
    ),
    "nack_fraction": Key(
        "number",
        "Fraction of `probe_timeout` after which an indirect prober sends a nack.",
        "nack_fraction",
        0.01,
        0.99,
    ),
    "push_pull_interval": Key(
        "duration", "Time between full state exchanges with another member.", "push_pull_interval_s", 0.001
    ),
    "reap_interval": Key(
        "duration", "Time between scans for failed and departed members to remove.", "reap_interval_s", 0.001
    ),
    "recent_intent_timeout": Key(
        "duration", "Time for which a join or leave message about an unknown member is stored.", "recent_intent_s"
    ),
    "reconnect_interval": Key(
        "duration", "Time between attempts to reconnect to a failed member.", "reconnect_interval_s", 0.001
    ),
    "stall_time": Key(
        "duration",
        "Shortest pause of the agent's own process that counts as a stall, after which it distrusts its timers.",
        "stall_s",
        0.001,
    ),
    "suspicion_max_timeout_mult": Key(
        "integer",
        "Factor by which the suspicion timeout is longer while no other member confirms the suspicion.",
        "suspicion_max_multiplier",
        1,
        64,
    ),
    "tcp_pings": Key("boolean", "Probe over TCP when a member does not respond over UDP.", "tcp_probe"),
    "tcp_timeout": Key("duration", "Timeout of a gossip exchange over TCP.", "stream_timeout_s", 0.001),
    "tombstone_timeout": Key(
        "duration", "Time for which members that left stay in the member list.", "tombstone_timeout_s"
    ),
    "udp_buffer_size": Key("integer", "Maximum size of a gossip packet in bytes.", "packet_bytes_max", 1000, 65000),
}


def gossip_keys(section: str) -> dict[str, Key]:
    """Return the keys of one gossip pool, prefixed with the name of its section."""
    return {f"{section}.{name}": replace(key, attribute=f"{section}.{key.attribute}") for name, key in _KEYS.items()}
