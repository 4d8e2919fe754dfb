"""The permissions needed to read and write each kind of config entry."""

from collections.abc import Iterator, Mapping
from typing import Final, Literal

from mesh.acl.addresses import require_no_destination
from mesh.acl.authorizer import AclAuthorizer
from mesh.errors import PermissionDenied
from mesh.model.config.config_entry import CLUSTER_DEFAULTS, GENERAL_KINDS, RESOURCE, SERVICE_INTENTIONS, ConfigEntry
from mesh.model.intentions.intention import MODE_KEY, WILDCARD
from mesh.model.intentions.learning import periods_of
from mesh.rules.traffic.entries.defaults import ProxyDefaults, ServiceDefaults
from mesh.state.tables.config import ConfigTable
from mesh.state.validation import PROXY_KINDS

_By = Literal["service", "intention", "mesh", "anybody", "any service"]

_READ: Final[Mapping[str, _By]] = {
    "service-defaults": "service",
    "service-resolver": "service",
    "service-router": "service",
    "service-splitter": "service",
    "service-traffic": "service",
    SERVICE_INTENTIONS: "intention",
    "proxy-defaults": "anybody",
    "mesh": "anybody",
    "ingress-gateway": "service",
    "terminating-gateway": "service",
    "api-gateway": "service",
    "bound-api-gateway": "service",
    "exported-services": "mesh",
    "http-route": "mesh",
    "tcp-route": "mesh",
    "inline-certificate": "mesh",
    "file-system-certificate": "mesh",
    "sameness-group": "mesh",
    "rate-limit": "mesh",
    "jwt-provider": "any service",
    RESOURCE: "mesh",
}
ROUTING_KINDS: Final = ("service-resolver", "service-router", "service-splitter", "service-traffic")
_WRITTEN_BY_SERVICES: Final = ("service-defaults", *ROUTING_KINDS)


def may_read(authorizer: AclAuthorizer, kind: str, name: str) -> bool:
    """Return whether the caller may read the config entry with this kind and name. The entry need not exist."""
    match _READ.get("proxy-defaults" if kind in GENERAL_KINDS else kind, "mesh"):
        case "service":
            return authorizer.allows("service", "read", name)
        case "intention":
            return authorizer.allows("intention", "read", name)
        case "any service":
            return authorizer.actual.allows_any("service", "write") or authorizer.allows("mesh", "read")
        case "mesh":
            return authorizer.allows("mesh", "read")
    return True


def require_read(authorizer: AclAuthorizer, kind: str, name: str) -> None:
    """Raise PermissionDenied unless the caller may read the config entry."""
    if not may_read(authorizer, kind, name):
        by = _READ.get(kind, "mesh")
        raise authorizer.denial(
            "service" if by == "service" else "intention" if by == "intention" else "mesh", "read", name
        )


def require_write(authorizer: AclAuthorizer, kind: str, name: str, entry: ConfigEntry | None) -> None:
    """Raise PermissionDenied unless the caller may write the config entry, or delete it if `entry` is None."""
    if kind == SERVICE_INTENTIONS:
        authorizer.require("intention", "write", name)
    elif kind in _WRITTEN_BY_SERVICES:
        authorizer.require("service", "write", name)
        require_no_destination(authorizer, entry)
        for service in () if entry is None or kind == "service-defaults" else services_named_in(entry.body):
            authorizer.require("service", "read", service)
    else:
        authorizer.require("mesh", "write")


def governed_destination(kind: str, name: str) -> str | None:
    """Return the name of the service whose intentions this config entry could disable, for example by audit mode.

    Return `*` if the entry applies to all services, and None if this kind of entry cannot disable intentions.
    """
    if kind not in PROXY_KINDS:
        return None
    return name if kind == "service-defaults" else WILDCARD


def require_intentions_kept(
    stored: ConfigTable, authorizer: AclAuthorizer, kind: str, name: str, entry: ConfigEntry | None
) -> None:
    """Raise PermissionDenied if a config entry write could weaken intentions and the caller lacks intention:write.

    This applies to a write that changes audit mode, turns on permissive mTLS or exposes a new path. `stored` holds the
    current config entries. `entry` is the new entry, or None for a deletion.
    """
    if kind == CLUSTER_DEFAULTS[0]:
        for scope, _ in periods_of(entry).items() - periods_of(stored.get(*CLUSTER_DEFAULTS)).items():
            require_learning(authorizer, scope)
    destination = governed_destination(kind, name)
    if destination is None:
        return
    nothing = ConfigEntry(kind, name)
    old, new = stored.get(kind, name) or nothing, entry or nothing
    change = ""
    if old.meta.get(MODE_KEY) != new.meta.get(MODE_KEY):
        change = f"changes Meta {MODE_KEY} (audit mode)"
    elif kind == "service-defaults":  # proxy-defaults needs mesh:write, which is enough for these settings
        general = ProxyDefaults.of(stored.get("proxy-defaults", "global"))
        change = _bypass_added(ServiceDefaults.of(old), ServiceDefaults.of(new), general)
    if change and not authorizer.allows("intention", "write", destination):
        denial, separator, remedy = str(authorizer.denial("intention", "write", destination)).partition(". T")
        raise PermissionDenied(f"{denial}, which is required because this {kind} write {change}{separator}{remedy}")


def require_learning(authorizer: AclAuthorizer, scope: str) -> None:
    """Raise PermissionDenied unless the caller may write the intentions of every service that can be in a scope."""
    kind, _, name = scope.partition(":")
    if kind == "service":
        authorizer.require("intention", "write", name)
    elif not authorizer.allows_all("intention", "write"):
        raise authorizer.denial("intention", "write", WILDCARD)


def _bypass_added(old: ServiceDefaults, new: ServiceDefaults, general: ProxyDefaults) -> str:
    """Describe how changing a service-defaults entry from `old` to `new` lets callers bypass intentions.

    Return "" if the change adds no bypass. `general` is the proxy-defaults entry, which supplies the default mTLS mode.
    """
    before, after = (one.mutual_tls_mode or general.mutual_tls_mode for one in (old, new))
    if after == "permissive" and before != "permissive":
        return "turns on permissive mTLS"
    exposed = [one.json for one in old.expose.paths]
    is_added = new.expose.checks > old.expose.checks or any(one.json not in exposed for one in new.expose.paths)
    return "exposes a path without intentions" if is_added else ""


def services_named_in(value: object) -> Iterator[str]:
    """Yield the destination services named anywhere in the body of a resolver, router or splitter."""
    if isinstance(value, dict):
        for key, item in value.items():
            if key in ("Service", "target") and isinstance(item, str):
                service = item.partition(".")[2] or item if key == "target" else item  # `subset.service`
                if service:
                    yield service
            else:
                yield from services_named_in(item)
    elif isinstance(value, list):
        for item in value:
            yield from services_named_in(item)
