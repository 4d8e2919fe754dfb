"""Consul's autopilot settings, which control how the leader manages the Raft peers."""

import msgspec


class AutopilotConfig(msgspec.Struct, frozen=True):
    """Autopilot settings with Consul's defaults. The zone and upgrade fields are stored but have no effect."""

    cleanup_dead_servers: bool = True
    last_contact_threshold_s: float = 0.2
    max_trailing_logs: int = 250
    min_quorum: int = (
        0  # dead servers are removed only if this many live ones remain; 0: see `agent.server.leader.voters`
    )
    server_stabilization_time_s: float = 10.0
    redundancy_zone_tag: str = ""
    disable_upgrade_migration: bool = False
    upgrade_version_tag: str = ""
    create_index: int = 0
    modify_index: int = 0
