"""Tables of an earlier release. Only `mesh.compat.table` refers to this module.

It is not in `mesh.compat`, because the library does not import the agent.
"""

from agent.api import routes
from agent.api.common.endpoints import Endpoints

_FAMILIES = [one for one in vars(routes).values() if isinstance(one, type) and issubclass(one, Endpoints)]
_ROUTES = {(route.method, route.pattern): route for family in _FAMILIES for route in family.declared}

PERMISSIONS = {key: route.permission for key, route in _ROUTES.items()}
GATES = {key: route.precheck for key, route in _ROUTES.items() if route.precheck}
