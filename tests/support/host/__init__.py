"""Resources of the host that runs the tests: ports, network namespaces, threads and installed programs."""
