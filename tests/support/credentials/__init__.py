"""Certificates, Secrets, JWTs and an ACME server."""
