"""The containers, systemd units and commands that root's process enrolls (`mesh.model.host_workloads`).

A workload is an ordinary registration with a transparent sidecar (`definition`). It is one run of an instance
(`mesh.workloads.instances`), which is stored in the record of its service (`agent.host.services.records`).
"""
