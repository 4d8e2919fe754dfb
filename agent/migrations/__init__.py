"""The migrations of the files on a host. Old shapes of those files are declared only in this package.

Each owner of a folder has an ordered list of steps, which `runner` runs at the owner's start, before any component
reads the files: `data_dir` has the agent's steps, and `root` those of root's process.

A client can roll back to the previous release, which leaves the file `format` as it is. So a step must give files that
the previous release reads, and the files that the previous release writes must be readable without a step.
"""
