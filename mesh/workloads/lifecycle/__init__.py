"""The agent's decisions about its host's workloads, from their enrollment to their removal.

`host_workloads` is the state machine, with its `inputs` and `outputs`. It uses the other modules:

| Module | Decides |
|---|---|
| `instances` | The sidecar port of each run |
| `holds`, `restart` | Whether calls wait for a successor |
| `registrations`, `applications` | Which of an application's own registrations is the unit's, and which are unlisted |
| `announcement`, `health` | The ports and the check results that callers see |
"""
