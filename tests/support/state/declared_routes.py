"""The routes that an agent's HTTP API declares, without an agent."""

from agent.interfaces.api import routes
from agent.interfaces.api.common.endpoints import Endpoints

_GROUPS = [one for one in vars(routes).values() if isinstance(one, type) and issubclass(one, Endpoints)]
ROUTES = {(route.method, route.pattern): route for group in _GROUPS for route in group.declared}
PERMISSIONS = {key: route.permission for key, route in ROUTES.items()}
