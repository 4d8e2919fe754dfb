"""The stored form of a site, which is a host name that `mesh expose` has published."""

from typing import Any, Final

from mesh.model.config.config_entry import ConfigEntry
from mesh.names import fold

SITE: Final = "https://"  # before a host name, in a list that also has services
SITE_PREFIX: Final = "expose."  # before the host name, in the name of its ListenerSet, route, Secret and Certificate
REDIRECT_PREFIX: Final = "redirect."


def resource_names(host: str) -> list[str]:
    """Return the names of a site's stored resources. The first two are its route and its ListenerSet."""
    kinds = "HTTPRoute", "ListenerSet", "Certificate", "Order", "Secret"
    own = (f"{kind}/default/{SITE_PREFIX}{host}" for kind in kinds)
    return [*own, f"HTTPRoute/default/{REDIRECT_PREFIX}{host}"]


def spec_of(resource: ConfigEntry) -> object:
    """Return a resource's spec as the state machine reads it.

    Old logs have a gateway's route only in `full_spec` (`mesh.state.migrations.resources`).
    """
    return resource.body.get("full_spec") or resource.body.get("spec")


def referenced_name(resource: ConfigEntry | None, *path: str | int) -> str:
    """Return the case-folded name of the reference at a path in a resource's spec, or ""."""
    value: Any = resource and spec_of(resource)
    try:
        for step in (*path, "name"):
            value = value[step]
    except LookupError, TypeError:
        return ""
    return fold(str(value))
