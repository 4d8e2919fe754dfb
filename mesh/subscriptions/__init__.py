"""Subscriptions: a server sends an agent the result of a query once, and then only the changes.

`messages` defines the wire format, and `deltas` computes and applies the changes. `publisher` is the server's core, and
`subscriber` is the agent's. Their drivers are in `agent.server.subscriptions` and `agent.cluster.subscriptions`.
"""
