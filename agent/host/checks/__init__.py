"""Health checks: `runner` schedules them, and `agent.system.checks` implements one run of each type.

`aliases` mirrors the health of other services, and `exposed` routes checks through a service's sidecar.
"""
