"""What runs only on servers: Raft, the state store, the CAs and the leader's duties.

`opening` opens the RPC port and the Raft store, and `server` assembles the parts. `agent.app` adds those of every host.
"""
