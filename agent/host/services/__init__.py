"""The services and checks that are registered on this agent.

`local_state` holds them in memory, `local_files` stores them on disk, and `synchronizer` writes them to the catalog.
"""
