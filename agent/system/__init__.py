"""What every process of Mesh needs from the operating system: clocks, files, signals, sockets and the log.

A worker imports nothing else of `agent` but `agent.dataplane`.
"""
