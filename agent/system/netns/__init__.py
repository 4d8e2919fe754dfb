"""Sockets in other network namespaces, for an agent and workers that have no privileges.

A socket stays in the namespace in which it was created, whichever process binds or connects it. The `broker` runs in a
privileged process, creates TCP sockets in named namespaces, and passes them over a Unix socket (`protocol`). The agent
(`client`) binds the listening ones, and workers (`agent.dataplane.io.namespaces`) connect the others.

- Listening sockets. The broker keeps a copy of each (`listeners`). An agent that restarts gets the same sockets again,
  with the connections that arrived meanwhile. An agent whose broker restarts passes its copies to the new one.
- Upgrades. The brokers of a host share their namespaces and listening sockets for as long as both run. Old and new
  workers therefore accept from the same sockets until the old ones drain.
- Removal. One open socket keeps a namespace and its devices alive, so the broker reports a removal to every process,
  and each closes what it has.
"""
