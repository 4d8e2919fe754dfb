"""ACL rules, built-in policies, and the authorization of reads and writes.

`authorizer.AclAuthorizer` holds the immutable permissions of one token. It is built once per token, and is consulted
for each request and for each item of a response.
"""
