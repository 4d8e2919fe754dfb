"""The containers, systemd units and commands that root's process enrolls (`mesh.model.host_workloads`).

A workload is an ordinary registration with a transparent sidecar (`definition`). It is one run of an instance
(`mesh.workloads.lifecycle.instances`), which is stored in the record of its service (`agent.host.services.records`).

`mesh.workloads.lifecycle` decides. `driver` feeds that core, which reads the agent through `host_view`, and `outputs`
executes its decisions. `registry` is the interface for the agent's other components.
"""
