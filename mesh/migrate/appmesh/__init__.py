"""Conversion of AWS App Mesh resources. Start at `convert`."""
