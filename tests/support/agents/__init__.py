"""Real agents, workers and clusters, as processes or in the test's own process."""
