"""The sandbox of worker processes, which parse untrusted input under the agent's user ID. It needs no privileges.

- `landlock` limits reading to the program's code and the system's CA certificates.
- `seccomp` allows only the system calls that a proxy needs. None of them opens a file for writing, starts a program,
  reaches another process, or creates a Unix socket that could connect to one.
- The `helper` is a small process outside the sandbox, and workers call it through `client`. It opens access logs and
  temporary files, connects to the socket broker, and resolves names. It outlives the agent, as workers do.

Landlock alone could not replace the helper. Its rules are fixed at the start and follow inodes, but operators choose
the paths of logs later, and `/etc/resolv.conf` gets a new inode with each change. A rule for all of `/etc` would
include the agent's configuration.
"""
