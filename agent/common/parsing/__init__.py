"""Parsing of untrusted input: text encodings, strict JSON, YAML limits, and warnings for the operator's files."""
