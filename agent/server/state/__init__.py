"""A server's implementation of the `Backend` interface (`backend`), on its own copy of the replicated state.

`reads` and `writes` use that copy, and `watches` waits for its changes. `leader_calls` forwards calls to the leader,
and `remote_servers` forwards them to other datacenters.
"""
