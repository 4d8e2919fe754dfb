"""Tables and functions of an earlier release. Only `mesh.compat.table` refers to this module.

It is not in `mesh.compat`, because the library does not import the agent.
"""

from agent.common.http.body_types import Schema
from agent.interfaces.api import routes
from agent.interfaces.api.common.endpoints import Endpoints
from agent.interfaces.api.query_descriptions import SHARED_PARAMETERS, TEXT

_FAMILIES = [one for one in vars(routes).values() if isinstance(one, type) and issubclass(one, Endpoints)]
_ROUTES = {(route.method, route.pattern): route for family in _FAMILIES for route in family.declared}

PERMISSIONS = {key: route.permission for key, route in _ROUTES.items()}
GATES = {key: route.precheck for key, route in _ROUTES.items() if route.precheck}


def describe_parameter(name: str) -> Schema:
    """Return the OpenAPI parameter object for a query parameter."""
    own = {key: text for route in _ROUTES.values() for key, text in route.parameters.items() if key in route.query}
    described = {**own, **SHARED_PARAMETERS}[name]
    schema, description = (TEXT, described) if isinstance(described, str) else described
    return {"name": name, "in": "query", "description": description, "schema": schema}
