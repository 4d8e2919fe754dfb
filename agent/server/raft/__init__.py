"""The disk and network I/O of Raft on servers.

The `driver` module runs the Raft algorithm of `mesh.raft`. It persists state with the `store` and `disk` modules, and
sends messages with `transport`. Before Raft starts, the `recovery` module validates the raft directory and applies
`peers.json` after a loss of quorum.
"""
