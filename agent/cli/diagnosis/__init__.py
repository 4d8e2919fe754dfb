"""`mesh check`, `mesh proxy-status` and `mesh debug`."""
