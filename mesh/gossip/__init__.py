"""SWIM membership with memberlist's wire format and Serf's layer on top. Deterministic and free of I/O.

The keyring decrypts a datagram, and membership accepts or ignores each message by its incarnation number. Accepted
messages are rebroadcast. Joins, failures and departures update every agent's list of servers. On the leader they also
update the catalog and Raft's voters. A failure makes the workers probe their connections to that host.
"""
