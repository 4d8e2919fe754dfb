"""What an agent serves to users: the HTTP API, DNS and the web UI. `agent.cli` is a client of the API."""
