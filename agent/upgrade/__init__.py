"""The check before an upgrade. It lists what this release does differently with the state of an earlier one.

| Module | Purpose |
|---|---|
| `listing` | Builds the list from a state and the members. A new source of changes goes in its `_SOURCES`. |
| `change` | One entry of the list |
| `members` | Finds the members, and lists those that are too old |
| `stored_state` | Reads the state from a backup, or from a stopped server's folder |
| `gate`, `joining`, `outcome` | Keep the first server from running while the list is neither empty nor accepted |

`mesh upgrade check` builds the list from a running agent's responses. The packages and the chart run that before they
change anything. Nothing here writes to the cluster.
"""
