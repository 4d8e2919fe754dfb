"""The gateways of this host. Registering a service of a gateway kind starts one, in workers of its own.

`manager` starts an `instance` for each registration. The instance takes its configuration from a `source`, which
follows the cluster state, and sends it to its workers. `health` publishes its listeners and problems as a health check.
"""

from agent.host.gateways.manager import GatewayManager
from agent.host.gateways.source import GatewayHost

__all__ = ["GatewayHost", "GatewayManager"]
