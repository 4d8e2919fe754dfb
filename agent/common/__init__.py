"""What all parts of an agent share: its configuration, the parsers of its input, RPC, the HTTP server and metrics."""
