"""A compiled worker's instructions and system calls for each call, compared with a release. It fails at 3 % more.

    client -> outbound sidecar -> mTLS -> inbound sidecar -> application

One worker has both sidecars, with the default settings and access logs. The realistic request and the gRPC call
have the services, rules, traffic and tracing of `realistic`, but reach the sidecar at an upstream's port. A TCP
connection echoes 64 bytes and closes, and the sidecars reuse their mTLS connection.

The counts do not depend on the machine's load. Calls run one at a time, and the worker takes turns with its peers, so
it always finds the same events. Its clock is simulated, and its random numbers and hash seed are fixed. Counting starts
after a warm-up, and covers all threads. It does not show the kernel's work, cache misses, or what batches save.

Both sides are built with this checkout's build hook and dependencies, on the host's Python:
`.ci/run instructions [--release COMMIT] [--only CASE ...] [--functions 10]`.
"""
