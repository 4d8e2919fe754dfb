"""A real Envoy without an agent, and an xDS client."""
