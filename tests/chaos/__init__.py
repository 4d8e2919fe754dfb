"""Whole-system fault tests with real agents: `make chaos`."""
