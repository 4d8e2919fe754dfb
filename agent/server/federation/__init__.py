"""Imports from the other datacenters of a federation: their trust bundles, mesh gateways and service instances.

Each server reports the remote services that its agents watch (`demand`). The leader watches each of them once over the
WAN (`link`), and stores the results, which agents read like any other local state.
"""
