"""The version of this build and of the Consul API that it implements."""

from dataclasses import dataclass
from importlib.util import find_spec

from agent.system import built

VERSION = built.VERSION

# The Consul API version that agents report. Clients read it from the `build` tag and /v1/agent/self.
CONSUL_API_VERSION = "1.22.0"
ENVOY_VERSION = "1.40.2"  # the one that the tests run; Nomad makes it the tag of its image


@dataclass(frozen=True)
class BuildInfo:
    version: str = VERSION
    consul_api_version: str = CONSUL_API_VERSION
    gossip_protocol: int = 5
    raft_protocol: int = 3

    @property
    def compiled(self) -> bool:
        """True if the data plane is compiled to machine code (see packaging/hatch_build.py)."""
        found = find_spec("mesh.http.h1")
        return found is not None and str(found.origin).endswith(".so")

    @property
    def data_plane(self) -> str:
        """A description of how the data plane was built: "compiled", or "not compiled" followed by the reason."""
        return "compiled" if self.compiled else f"not compiled: {built.NOT_COMPILED}"
