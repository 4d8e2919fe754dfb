"""The limit on routing resources that multiply: every rule is copied for each host and each exported namespace."""

from mesh.errors import InvalidField
from mesh.resources.document import Document
from mesh.resources.istio.destination_rule import added_policies
from mesh.traffic.expansion import DESTINATIONS_MAX

# By kind, the fields that list the hosts, the rules, a rule's matches and a rule's destinations.
_FIELDS = {
    "VirtualService": tuple(("hosts", rules, "match", "route") for rules in ("http", "tcp", "tls")),
    **dict.fromkeys(
        ("HTTPRoute", "GRPCRoute", "TCPRoute", "TLSRoute"), (("parentRefs", "rules", "matches", "backendRefs"),)
    ),
}


def added_destinations(document: Document) -> int:
    """Count the destinations that a resource expands to beyond those that it lists.

    Raise ConfigError, naming the field, if all of them together exceed the limit.
    """
    if document.kind == "DestinationRule":
        return added_policies(document.table)
    return sum(_added_size(document, *fields) for fields in _FIELDS.get(document.kind, ()))


def _added_size(document: Document, hosts: str, rules: str, matches: str, destinations: str) -> int:
    counts = [
        (_length(one.plain(), matches), _length(one.plain(), destinations)) for one in document.table.tables(rules)
    ]
    copies = _length(document.spec, hosts) * _length(document.spec, "exportTo")
    size = copies * sum(matched * targets for matched, targets in counts)
    if size > DESTINATIONS_MAX:
        raise InvalidField(
            f"spec.{rules}",
            f"the {hosts}, matches and destinations multiply to {size}, more than the limit of "
            f"{DESTINATIONS_MAX}; split the resource",
        )
    return size - sum(map(max, counts))


def _length(fields: dict[str, object], name: str) -> int:
    items = fields.get(name)
    return len(items) if isinstance(items, list | tuple) and items else 1
