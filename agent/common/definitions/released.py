"""The schemas of config entries under their released names, which `mesh.compat.table` forwards here."""

from agent.common.definitions.entry_schemas import KIND_CLASSES, schema_of
from mesh.traffic.entries.routing import Route
from mesh.traffic.entries.security import IntentionPermission

KIND_FIELDS = {kind: schema_of(one) for kind, one in KIND_CLASSES.items()}
PERMISSION = schema_of(IntentionPermission)
ROUTE = schema_of(Route)
