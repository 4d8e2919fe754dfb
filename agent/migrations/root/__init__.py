"""The migrations of root's files: `workloads` for mesh-workloads.service, and `check_history` for scheduled checks."""
