"""Header changes as fields of Envoy's routes."""

from mesh.envoy.builder import Builder
from mesh.envoy.operators import envoy_format
from mesh.envoy.proto import added_header, set_fields
from mesh.envoy.resources import Json
from mesh.filters.headers import HeaderEdits


def header_changes(builder: Builder, request: HeaderEdits, response: HeaderEdits) -> Json:
    """Return the fields that change headers, which a weighted cluster, a route, a host and a table have in common."""
    fields: Json = {}
    for direction, edits in (("request", request), ("response", response)):
        added = [added_header(name, envoy_format(builder, value)) for name, value in edits.set]
        added += (
            added_header(name, envoy_format(builder, value), action="APPEND_IF_EXISTS_OR_ADD")
            for name, value in edits.add
        )
        # Envoy keeps the caller's own header if the new value turns out to be empty.
        stale = (name for name, value in edits.set if not value or ("%" in value and name not in value.lower()))
        fields[f"{direction}_headers_to_add"] = added
        fields[f"{direction}_headers_to_remove"] = [*edits.remove, *stale]
    return set_fields(**fields)
