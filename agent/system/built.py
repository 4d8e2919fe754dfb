"""Build information for a source checkout. In a wheel, `packaging/hatch_build.py` replaces this file."""

VERSION = "0.11.0.dev0"  # the next release
NOT_COMPILED = "these are the sources"  # the reason why the data plane is not compiled; empty if it is
