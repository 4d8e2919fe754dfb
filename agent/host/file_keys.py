"""The agent's check whether a proxy may have the private key in a file."""

from collections.abc import Callable

from agent.credentials.resolver import Use
from agent.services.local_state import LocalState
from agent.state.open_requests import OpenRequests
from mesh.errors import PermissionDenied
from mesh.gateways.key_access import require_file_key
from mesh.names import fold


async def authorize_file(
    state: LocalState, requests: OpenRequests | None, is_external: Callable[[str], bool], use: Use
) -> None:
    """Raise a MeshError unless the proxy's token has what the key's rule requires.

    An external proxy gets no key that its stream would be denied, so its other traffic is not affected.
    """
    needed = use.rule.to_receive if is_external(use.proxy_id) else use.rule.to_use
    tenant = state.tenants.get(fold(use.proxy_id))
    if needed and not (tenant is not None and tenant.grant.writes_all):
        if requests is None:
            raise PermissionDenied("Permission denied: this host cannot look up ACL tokens")
        grant = await requests.grant(state.token_of(use.proxy_id) or None)
        require_file_key(grant.require(), use.ref, needed)
