"""Manifests, and tables that check the effect of each field."""
