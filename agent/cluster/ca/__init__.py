"""The certificates of this agent and its services, which `agent.server.ca` signs.

`leaves` renews service certificates, and `leaf_files` caches them on disk. `agent_certificate` renews the agent's own.
"""
