"""The deadline for tests that wait in real time."""

# It only turns a hang into a failure, so it is far above what even an overloaded machine needs.
DEADLINE_S = 60.0
