"""The migrations of the replicated state. Its version is the format level (`mesh.model.formats`).

The steps in `steps` run at the log entry `FormatsBegin`, and when a backup is restored. They never run while a server
loads its snapshot: servers would then differ, and a follower of the previous release could receive rows that it
misreads. The log itself is never rewritten, so each entry replays under its own level.

A released step must keep its results, because old logs replay it. It therefore has its own copy of every value that it
writes. Old shapes of rows are declared only in this package.
"""
