"""The pure part of `mesh migrate`: conversion from Consul, App Mesh and Linkerd."""
