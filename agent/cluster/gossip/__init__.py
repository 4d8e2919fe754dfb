"""The network and file I/O of gossip.

The `driver` module runs the protocol logic of `mesh.gossip` on real sockets, for the LAN pool and for the WAN pool (see
`wan`). The `join` module finds other members, and `keyring_file` stores the encryption keys.
"""
