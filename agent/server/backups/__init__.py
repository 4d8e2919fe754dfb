"""Backups: snapshots of the servers' replicated state.

The `archives` module takes snapshots and serves their downloads. The `snapshot_archive` module reads and writes the
file format. The `schedule` module saves snapshots to a `folder` at an interval.
"""
