"""Subscriptions: a server sends an agent the result of a query once, and then only the changes.

`messages` defines the wire format, and `deltas` computes and applies the changes. `publisher` is the server's core, and
`subscriber` is the agent's. Their drivers are in `agent.server.subscriptions` and `agent.cluster.subscriptions`.
`propagation` uses the streams to find out whether a write is in effect.

A topic is an ordinary query with a token, which the publisher runs again when its watch keys fire. Topics therefore
need no event types and no ACL rules of their own. A result is identified by a hash of its contents, so an agent can
resume on any server, also after a restore.
"""
