"""The drivers of cluster peering. The decisions are in `mesh.peering`.

Every server has a `port`, and followers relay its connections to the leader. On the leader, `manager` handles the API's
calls and runs a `peer` for each established peering, which keeps one `stream` open.
"""
