"""The schemas of config entries under their released names, which `mesh.compat.table` forwards here."""

from agent.definitions.entry_shapes import KIND_CLASSES, shape_of
from mesh.traffic.entries.routing import Route
from mesh.traffic.entries.security import IntentionPermission

KIND_FIELDS = {kind: shape_of(one) for kind, one in KIND_CLASSES.items()}
PERMISSION = shape_of(IntentionPermission)
ROUTE = shape_of(Route)
