"""Implementations of the `Backend` interface that reach the replicated state over RPC."""
