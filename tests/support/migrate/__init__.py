"""Inputs from Consul, App Mesh and Linkerd."""
