"""A client's driver of subscriptions (`mesh.subscriptions`), over one connection to a server.

`client` maintains the stream, and `views` serves reads from its results.
"""
