"""Certificates that the mesh's CA did not issue.

On every host, `store` runs a `resolver` for each reference of a local proxy, which reads `files` or asks the servers.
The leader decides in `agent.server.leader.key_requests` which agent obtains a private key.
"""
