"""The HTTP server of the API: connection handling, request parsing and admission, and response writing.

`api_client` is the client of that API.
"""
