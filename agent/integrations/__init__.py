"""The optional integrations. An agent imports none of them when it starts."""
