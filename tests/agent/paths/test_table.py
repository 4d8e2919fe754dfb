"""The table has every kind of listener and of reported rule, and the manual has the table."""

import ast
from pathlib import Path
from typing import get_args

import mesh.proxyconfig
from mesh.proxyconfig.ineffective_rules import CallPath, RuleKind
from tests.agent.paths import columns
from tests.agent.paths.columns import COLUMNS
from tests.agent.paths.rows import ROWS
from tests.agent.paths.table import PAGE, TABLE, with_tables

# Each function that makes a listener for calls, with its columns or the reason why it needs none.
LISTENERS = {
    "upstreams._listener": (columns.UpstreamPort, columns.OtherDatacenter),
    "virtual._render": (columns.Name,),
    "neighbours._listeners": (columns.ShortName,),
    "neighbours.undeclared_port_listener": (columns.UndeclaredPort,),
    "neighbours.any_port_listener": "it serves a port until the container is known to listen on it, and has no routes",
    "peer_groups.movable": (columns.ShortName, columns.UndeclaredPort, columns.DiscoveredAddress),
    "discovered.discovered_listeners": (columns.DiscoveredAddress,),
    "discovered.listener": (columns.DiscoveredAddress,),
    "guarded_ports.guarded_listener": "it relays TCP to one of a unit's other ports, to which no route applies",
    "roles.without_roles": "a copy of the listener for an address, whose targets follow no role",
    "virtual._instance_listener": (columns.PodAddress,),
    "gateway._chain": (columns.Site, columns.Gateway, columns.Ingress),
    "external_listeners.virtual": (columns.ExternalHost,),
    "virtual._destination_listeners": "a copy of the listener for the name, with other server names",
    "terminating._chain": "it takes the place of the destination's sidecar, behind any caller's listener",
    "mesh_gateway.render": "it relays mTLS between the sidecars of two datacenters",
    "external_listeners.transparent": "it passes connections to the other listeners, or out of the mesh",
    "external_listeners._routing_by_host": "it combines the routes of the hosts' own listeners, by authority",
    "virtual._placeholder": "it holds or closes connections until the service is loaded",
    "gateway_waiting._chain": "it keeps a gateway's former routes until their backends are loaded",
    "gateway_port.registered_port_listeners": "it serves a gateway's own health checks",
    "exposed._exposed_listener": "it serves health checks and scrapes, to which no rule applies",
    "listener_rules.listed_listener": "it serves nothing, and stands for a replaced worker's listener in a review",
    "listener_rules._only_tls": "likewise",
}


def makes_listener(node: ast.AST) -> bool:
    if not (isinstance(node, ast.Call) and isinstance(node.func, ast.Name)):
        return False
    is_copy = node.func.id == "replace" and any(keyword.arg in ("role", "bind_address") for keyword in node.keywords)
    return is_copy or node.func.id in ("OutboundListener", "FilterChain")


def test_every_kind_of_listener_has_a_column():
    found = {
        f"{path.stem}.{function.name}"
        for path in Path(mesh.proxyconfig.__file__).parent.rglob("*.py")
        for outer in ast.parse(path.read_text()).body
        for function in (outer.body if isinstance(outer, ast.ClassDef) else (outer,))
        if isinstance(function, ast.FunctionDef) and any(map(makes_listener, ast.walk(function)))
    }
    assert found == LISTENERS.keys(), "add a column for a new kind of listener, and list its function here"
    assert {column for value in LISTENERS.values() if isinstance(value, tuple) for column in value} == {*COLUMNS}


def test_every_reported_path_and_rule_is_tested():
    assert {column.path for column in COLUMNS} == {*get_args(CallPath)}
    assert {row.kind for row in ROWS} - {""} == {*get_args(RuleKind)}
    assert [row.title for row in ROWS] == [*TABLE]


def test_the_manual_has_the_current_table():
    assert PAGE.read_text() == with_tables(PAGE.read_text()), "run: python -m tests.agent.paths.table"
