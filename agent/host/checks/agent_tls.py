"""The TLS settings of checks on an agent with `enable_agent_tls_for_checks`. They never reach a worker."""

import ssl
from pathlib import Path

import msgspec

from agent.common.rpc.port_tls import PortTls, Shown
from agent.system.memory_files import load_key_pair
from agent.system.net.external_tls import external_context


class AgentTls(msgspec.Struct, frozen=True, kw_only=True):
    """The agent's certificate and CAs at one moment."""

    shown: Shown
    roots: tuple[str, ...]
    trusts_system: bool
    key_folder: Path | None = None

    def new_context(self) -> ssl.SSLContext:
        """Return a client context that presents the certificate, if a CA has signed it. Raises OSError."""
        context = external_context(system_cas=self.trusts_system)
        if self.roots:
            context.load_verify_locations(cadata="\n".join(self.roots))
        if self.shown.is_certified:
            load_key_pair(context, self.shown.chain_pem, self.shown.key_pem, self.key_folder)
        return context


def agent_tls(port: PortTls, key_folder: Path | None) -> AgentTls:
    """Return the current settings. As in Consul, the operator's CAs replace the system's."""
    given = port.given.roots
    return AgentTls(shown=port.shown, roots=given + port.trust.roots, trusts_system=not given, key_folder=key_folder)
