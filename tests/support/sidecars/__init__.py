"""Sidecars in the test's own process, and generated inputs for them."""
