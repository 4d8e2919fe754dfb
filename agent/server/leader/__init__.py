"""The leader's background work: reconciling the catalog and Raft with gossip, the CA, ACLs and session expiry."""
