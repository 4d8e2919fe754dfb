"""The check before an upgrade from PREVIOUS, which the chart's hook runs. `agent.upgrade` lists the servers' changes.

| Module | Purpose |
|---|---|
| `check` | Decides whether a check is due, builds the list, and stops the upgrade unless that is empty or accepted |
| `agents` | Reads the members and the servers' state from the installed pods |
| `old_pods` | Lists the pods whose sidecar or guard is too old. |
| `releases` | Compares a chart's version or an image's tag with PREVIOUS |
"""
