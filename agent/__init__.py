"""The Mesh agent: drivers that connect the I/O-free cores in `mesh` to clocks, sockets, disks and processes."""
