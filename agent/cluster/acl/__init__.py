"""ACL token resolution and filtering on an agent, and the agent's own tokens."""
