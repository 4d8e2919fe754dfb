"""A server's driver of subscriptions (`mesh.subscriptions`).

`server` runs the publisher, `freshness` bounds how far the server may lag, and `outbox` writes to a stream.
"""
