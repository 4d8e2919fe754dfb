"""Clients and servers on real sockets."""
