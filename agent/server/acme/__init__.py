"""Automatic HTTPS on the leader. `issuing` drives `mesh.gateways.acme`, and `client` talks to the CA."""
