"""`mesh migrate`."""
