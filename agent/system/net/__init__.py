"""Networking helpers: address parsing, listening sockets and error messages."""
