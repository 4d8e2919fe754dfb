"""Small states and callers for tests of what a caller may write and read."""

from mesh.acl import commands, results
from mesh.acl.authorizer import AclAuthorizer, Rule
from mesh.errors import PermissionDenied
from mesh.model.catalog import Node, Proxy, Service
from mesh.model.check import Check
from mesh.model.command import (
    Register,
)
from mesh.state import queries
from mesh.state.store import Store


def rules(*words: str) -> tuple[Rule, ...]:
    """Parse rules such as `service:write:web`, or `key:read:app/*` for a prefix."""
    found = []
    for word in words:
        resource, level, name = word.split(":", 2)
        found.append(Rule(resource, name.removesuffix("*"), is_prefix=name.endswith("*"), level=level))
    return tuple(found)


def authorizer_with(*words: str) -> AclAuthorizer:
    return AclAuthorizer(rules(*words), accessor="tester")


def store_with(*written: object) -> Store:
    store = Store()
    for index, command in enumerate(written, start=10):
        store.apply(index, command, set())
    return store


WEB = Register(Node("n1", "10.0.0.1"), Service("web", "w1"), (Check("n1", "c1", "c", service_id="w1"),))
DB = Register(Node("n1", "10.0.0.1"), Service("db", "d1"))
PROXY = Register(
    Node("n2", "10.0.0.2"),
    Service("web-sidecar-proxy", "p1", kind="connect-proxy", proxy=Proxy(destination_service_name="web")),
)


def may(store: Store, who: AclAuthorizer, command: object) -> bool:
    try:
        commands.require_write(store, who, command)
    except PermissionDenied:
        return False
    return True


def read(store: Store, who: AclAuthorizer, query: object) -> object:
    results.require_read(who, query)
    return results.filter_result(store, who, query, queries.run(store, query).value)
