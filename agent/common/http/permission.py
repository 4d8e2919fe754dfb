"""The ACL permissions that a route declares. `agent.api.middleware` enforces them.

Servers authorize access to the cluster's state (`agent.cluster.state.guard`); for those routes the declaration
documents what they require. The agent authorizes all other routes: either before the handler runs, by a name in the
path, or in the handler, with `request.authorizer`.
"""

import json
from collections.abc import Callable
from typing import Final, Literal, NamedTuple

from agent.common.http.messages import ApiRequest
from mesh.acl.authorizer import Access, AclAuthorizer
from mesh.model.security.acl import Resource

Where = Literal["servers", "agent", "handler", "local handler"]
Without = Literal["refused", "less"]

AGENT: Final = "*agent"
"""A placeholder for this agent's node name."""
ALL: Final = "*all"
"""A placeholder that requires the permission on all names."""


class Need(NamedTuple):
    """One ACL permission that an endpoint requires, such as `service:write`.

    The field `name` identifies the object that the permission must cover. It is a path parameter such as `:service`,
    `*agent` for this agent's node, `*all` for every object, or "" if the name comes from elsewhere in the request.
    """

    resource: Resource
    access: Access
    name: str = ""


class Permission(NamedTuple):
    """The ACL permissions that an endpoint requires, and how they are enforced.

    A caller must have every permission in the field `needs`. The field `where` is the component that checks them:
    "servers", "agent", "handler", or "local handler", which leaves a request with `?dc=` to the servers. The field
    `without` is the outcome for a caller that lacks them: "refused" denies the request, and "less" filters the results.
    """

    needs: tuple[Need, ...] = ()
    where: Where = "servers"
    without: Without = "refused"

    def __str__(self) -> str:
        text = " and ".join(f"`{need.resource}:{need.access}`" for need in self.needs)
        return text if self.without == "refused" else f"{text} (results are filtered)"


PUBLIC: Final = Permission()


def by_servers(resource: Resource, access: Access, name: str = "") -> Permission:
    """Declare a permission that the servers check. The handler must send the caller's token."""
    return Permission((Need(resource, access, name),))


def by_agent(resource: Resource, access: Access, name: str = "") -> Permission:
    """Declare a permission that the agent checks before the handler runs."""
    return Permission((Need(resource, access, name),), "agent")


def by_handler(resource: Resource, access: Access, without: Without = "refused") -> Permission:
    """Declare a permission that the handler must check, with `request.authorizer`."""
    return Permission((Need(resource, access),), "handler", without)


def readable(*resources: Resource) -> Permission:
    """Declare that the servers return only the rows that the caller may read."""
    return Permission(tuple(Need(resource, "read") for resource in resources), "servers", "less")


class Precheck(NamedTuple):
    """The ACL check that one route runs before its request body is decoded.

    A caller passes if it has the access level `access` on at least one object of any resource type in `resources`.
    Other callers are denied. If the body is at most 8 KiB, the function `deny` raises the error, so that the message
    can name the requested object. If `deny` does not raise, the route's handler looks up the name and denies the
    request.
    """

    resources: tuple[Resource, ...]
    deny: Callable[[AclAuthorizer, ApiRequest], None]
    access: Access = "write"

    @classmethod
    def named(cls, resource: Resource, field: str) -> Precheck:
        """Return the precheck for a write to the object that the body's `field` names."""
        return cls((resource,), lambda authorizer, request: authorizer.require(resource, "write", peek(request, field)))

    @classmethod
    def unnamed(cls, resource: Resource, access: Access = "write") -> Precheck:
        """Return the precheck for a permission that takes no name."""
        return cls((resource,), lambda authorizer, _: authorizer.require(resource, access), access)

    @classmethod
    def any_of(cls, *resources: Resource) -> Precheck:
        """Return the precheck for a write whose object only the handler can find."""
        return cls(resources, lambda _authorizer, _request: None)


def peek(request: ApiRequest, field: str) -> str:
    """Return the value of a top-level string field of the JSON request body, for use in a permission error.

    Return "" if the body is not valid JSON or has no such field.
    """
    try:
        body = json.loads(request.body)
    except ValueError, RecursionError:
        return ""
    members = body.items() if isinstance(body, dict) else ()
    found = next((value for name, value in members if name.replace("_", "").lower() == field.lower()), "")
    return found if isinstance(found, str) else ""
