"""Tests of the web UI. As a package, they stop their browser and agent before other suites run."""
