"""Replication of config entries, intentions and resources: the primary's `feed`, and a secondary's `follower`."""
