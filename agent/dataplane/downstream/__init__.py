"""Accepted connections, from the listening socket to the choice of a target.

`builder` composes each listener's acceptor (`http_acceptor`, `tcp_acceptor`) from parts: `downstream_tls`,
`authorizer`, `target_selection`, `request_headers` and `stats`. The sessions and `tcp` carry the bytes of one
connection.
"""
