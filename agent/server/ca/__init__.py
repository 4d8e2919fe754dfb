"""The CAs, which run on the leader.

`duties` signs service certificates, and `agent_authority` signs agent certificates. `node_names` keeps an agent from
taking another node's name.
"""
