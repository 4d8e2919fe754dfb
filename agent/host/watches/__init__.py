"""Watches, which run a command or send an HTTP request when the result of an API query changes.

`definition` parses their configuration, `views` builds their queries (also for `mesh watch`), and `handlers` runs them.
"""
