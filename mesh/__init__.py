"""The pure, deterministic core of Mesh.

Time and randomness are passed in as arguments. Network and disk I/O are in the `agent` package.
"""
