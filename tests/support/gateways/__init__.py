"""Gateway manifests, listeners and agents."""
