"""The replicated state in memory, and the HTTP API over it."""
