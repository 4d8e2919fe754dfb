"""The translation of a proxy's configuration into Envoy's xDS resources. Start at `render`.

Certificates are sent by SDS and authorization rules by ECDS, so that neither changes a listener, which would drain its
connections.
"""
