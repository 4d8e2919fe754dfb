"""Hostile gossip packets, and linearizability checks for runs with injected faults."""
