"""Rewrites an application's probes and HTTP hooks, so that kubelet sends them to the sidecar.

The sidecar runs the original against the application and returns only the result. The application's port therefore
stays closed to callers without mTLS. The paths contain a key, because a hook can have effects, such as a shutdown.
"""

from collections.abc import Collection, Iterator
from typing import Any, Final, Literal

import msgspec

from mesh.errors import ConfigError
from mesh.kubernetes.kinds import Json
from mesh.kubernetes.objects import Container, Part

Kind = Literal["httpGet", "tcpSocket", "grpc"]

PROBES_PORT: Final = 15020
PROBES_VARIABLE: Final = "MESH_APP_PROBES"
HOOK_S_MAX: Final = 3600  # a hook has no timeout of its own
_KINDS: Final[tuple[Kind, ...]] = ("httpGet", "tcpSocket", "grpc")
_GRPC_SERVICE_BYTES_MAX: Final = 127  # the limit of Mesh's gRPC health check


class Header(Part, frozen=True):
    """A request header of an HTTP probe."""

    name: str
    value: str = ""


class Action(Part, frozen=True, kw_only=True, omit_defaults=True):
    """The fields of all three kinds of probe. `port` is a number, or the name of one of the container's ports."""

    port: int | str
    host: str = ""
    path: str = ""
    scheme: str = ""
    http_headers: tuple[Header, ...] = ()
    service: str = ""


class AppProbe(Part, frozen=True):
    """An original probe or hook, and the number of its port."""

    kind: Kind
    action: Action
    port: int
    timeout_s: int


class AppProbes(Part, frozen=True):
    """The value of PROBES_VARIABLE. A probe's path is `/KEY/NAME`. With `is_local`, probes dial loopback."""

    key: str
    probes: dict[str, AppProbe]
    is_local: bool = False

    def encoded(self) -> str:
        """Return the variable's value. It has no dollar sign, which kubelet would expand."""
        return msgspec.json.encode(self).decode().replace("$", "\\u0024")


def rewrite_probes(container: Json, key: str, open_ports: Collection[int]) -> dict[str, AppProbe]:
    """Point a container's probes at the sidecar, in place, and return the originals by name.

    A probe is left alone if it has a host of its own, or if its port is one of `open_ports`.
    """
    named = {port.name: port.container_port for port in msgspec.convert(container, Container).ports}
    originals = {}
    for name, handler, is_hook in _handlers(container):
        kind = next((kind for kind in _KINDS[: 1 if is_hook else None] if handler.get(kind)), None)
        if kind is None:
            continue
        action = msgspec.convert(handler[kind], Action)
        port = named.get(action.port, action.port) if isinstance(action.port, str) else action.port
        if action.host or port in open_ports:
            continue
        if not isinstance(port, int) and not (port.isascii() and port.isdigit()):
            raise ConfigError(f"{name} uses the port {port!a}, which the container does not declare")
        if len(action.service.encode()) > _GRPC_SERVICE_BYTES_MAX:
            raise ConfigError(f"{name} has a gRPC service name of more than {_GRPC_SERVICE_BYTES_MAX} bytes")
        timeout_s = HOOK_S_MAX if is_hook else msgspec.convert(handler.get("timeoutSeconds") or 1, int)
        originals[name] = AppProbe(kind, action, int(port), timeout_s)
        del handler[kind]
        handler["httpGet"] = {"path": f"/{key}/{name}", "port": PROBES_PORT, "scheme": "HTTP"}
    return originals


def restore_probes(container: Json, previous: AppProbes) -> None:
    """Undo `rewrite_probes`, in place."""
    for name, handler, _ in _handlers(container):
        original = previous.probes.get(name)
        if original and (handler.get("httpGet") or {}).get("path") == f"/{previous.key}/{name}":
            del handler["httpGet"]
            handler[original.kind] = msgspec.json.decode(msgspec.json.encode(original.action))


def _handlers(container: Json) -> Iterator[tuple[str, Json, bool]]:
    """Yield the name and the object of each probe and hook, and whether it is a hook."""
    lifecycle = msgspec.convert(container.get("lifecycle") or {}, dict[str, Any])
    for field in ("startupProbe", "readinessProbe", "livenessProbe", "postStart", "preStop"):
        is_hook = not field.endswith("Probe")
        if handler := (lifecycle if is_hook else container).get(field):
            if not isinstance(handler, dict):
                raise ConfigError(f"the {field} of the container {container['name']} is not an object")
            yield f"{container['name']}/{field}", handler, is_hook
