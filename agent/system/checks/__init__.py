"""The health check types (HTTP, TCP, gRPC, script and others). `runs.CheckRuns` runs a check of any of them once."""
