"""Kubernetes' part of the check that precedes an upgrade from PREVIOUS."""
