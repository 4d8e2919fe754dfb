"""The translation of a proxy's configuration into Envoy's xDS resources. Start at `render`."""
