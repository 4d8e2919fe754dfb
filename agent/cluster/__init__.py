"""Cluster membership of every agent: gossip, certificates, ACLs and access to the replicated state.

`base` assembles the parts that servers and clients share, and `client` adds those of a client. `agent.server` adds
those of a server.
"""
