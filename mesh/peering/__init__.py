"""Cluster peering: tokens, the handshake, and the stream on which two leaders exchange what they export.

A peer is not trusted. `validation` and `importer` check and bound all that it sends, and `link` limits its rate.
"""
