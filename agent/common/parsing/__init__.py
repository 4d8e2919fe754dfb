"""Parsing of untrusted input: text encodings, strict JSON, YAML limits, and warnings for files of older releases."""
