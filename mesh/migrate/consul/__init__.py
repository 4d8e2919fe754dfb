"""Migration from Consul: its snapshots and API objects, the import, and the mirror."""
