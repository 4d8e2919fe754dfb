"""The agent's log: formatting, output, and rate limiting of the messages that remote peers can trigger."""
