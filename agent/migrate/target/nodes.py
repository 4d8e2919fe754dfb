"""Writing of external nodes with their services and checks."""

from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from agent.api.discovery.registration import register_command
from agent.migrate.cluster import Cluster
from agent.migrate.source import read_node
from agent.migrate.target.common import Policy, rejection
from agent.parsing.strict_json import MalformedJson
from mesh.errors import InvalidRequest, Refused
from mesh.migrate.consul.items import Body, Item, Result

_Rows = dict[tuple[str, str], tuple[object, Body]]


def write_nodes(mesh: Cluster, items: Iterable[Item], policy: Policy) -> Iterator[Result]:
    """Write nodes. Rows that only Mesh has stay, and so does the status of an unchanged check."""
    for item in items:
        try:
            yield _write(mesh, item, policy)
        except (MalformedJson, InvalidRequest, Refused) as error:
            yield Result(item.name, "rejected", str(error))


def _write(mesh: Cluster, item: Item, policy: Policy) -> Result:
    rows, stored = _rows(item.body), read_node(mesh, item.name)
    if stored is not None and stored.skip:
        raise Refused("a node with this name has an agent in Mesh, or belongs to the mirror")
    old = {} if stored is None else _rows(stored.body)
    due = [key for key in rows if key not in old or old[key][0] != rows[key][0]]
    # Adding the missing rows overwrites nothing, so an interrupted import resumes without a flag.
    outcome = policy.outcome(exists=not due or any(key in old for key in due), is_same=not due)
    for key in due if policy.writes(outcome) else ():
        if reason := rejection(mesh, "PUT", "/v1/catalog/register", rows[key][1]):
            raise Refused(f"{' '.join(key)}: {reason}")
    return Result(item.name, outcome)


def _rows(body: Body) -> _Rows:
    """Return the parsed form and the registration of the node, then of each service, then of each check."""
    node = {name: value for name, value in body.items() if name not in ("Services", "Checks")}
    rows: _Rows = {("node", ""): (register_command(node, "")[0].node, node)}
    for service in body.get("Services", ()):
        # A service goes with its checks, so that it never appears healthy without them.
        checks = [check for check in body.get("Checks", ()) if check.get("ServiceID", "") in ("", service["ID"])]
        request = {**node, "Service": service, "Checks": checks}
        rows["service", service["ID"]] = register_command(request, "")[0].service, request
    for check in body.get("Checks", ()):
        request = {**node, "Check": check}
        parsed = register_command(request, "")[0].checks[0]
        rows["check", parsed.check_id] = replace(parsed, status="passing", output=""), request
    return rows
