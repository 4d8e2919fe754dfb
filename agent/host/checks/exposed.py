"""Health checks that reach their application through its sidecar proxy (the setting `Proxy.Expose.Checks`).

Each HTTP and gRPC check gets its own port on the sidecar. On that port, local processes need no client certificate, but
can reach only the check's target.
"""

import logging
from collections.abc import Callable, Collection, Iterable, Mapping
from urllib.parse import urlsplit

import msgspec

from agent.system.net.addresses import join_address, split_address
from mesh.model.check import CheckDefinition
from mesh.names import fold
from mesh.proxyconfig.inputs import ExposedCheck

_LOG = logging.getLogger("mesh.checks")


class ExposedChecks:
    """An allocator of sidecar ports for the health checks that reach their application through its sidecar."""

    def __init__(self, host: str, ports: tuple[int, int], is_used: Callable[[int], bool] = lambda _: False) -> None:
        """Create the allocator for the loopback address `host` and the inclusive range `ports`.

        `is_used(port)` returns True if something else on this host uses the port. A check whose port becomes used gets
        a new one, so that the check never connects to the wrong listener.
        """
        self._is_used = is_used
        self._host = host
        self._range = range(ports[0], ports[1] + 1) if all(ports) else range(0)
        self._limits = ports
        self._ports: dict[str, int] = {}
        self._left_out: set[str] = set()  # checks without a port, so that each is logged only once

    def expose(
        self, services: Collection[str], definitions: Iterable[CheckDefinition]
    ) -> Mapping[str, tuple[ExposedCheck, ...]]:
        """Assign a sidecar port to each check of `services`, and release the ports of all other checks.

        Returns the listeners that the sidecars must open, by case-folded service ID. A check normally keeps its port
        from one call to the next.
        """
        wanted: dict[str, tuple[CheckDefinition, int, str]] = {}
        for definition in definitions:
            target = _target(definition) if fold(definition.service_id) in services else None
            if target is not None:
                wanted[fold(definition.check_id)] = definition, *target
        self._ports = {key: port for key, port in self._ports.items() if key in wanted and not self._is_used(port)}
        given = set(self._ports.values())
        free = (port for port in self._range if port not in given and not self._is_used(port))
        found: dict[str, tuple[ExposedCheck, ...]] = {}
        former, self._left_out = self._left_out, set()
        for key, (definition, local_port, path) in sorted(wanted.items()):
            port = self._ports.get(key) or next(free, 0)
            if not port:
                self._left_out.add(key)
                if key not in former:
                    _LOG.error(
                        "check %s does not go through its sidecar: none of the ports %d to %d is left (ports.expose_*)",
                        definition.check_id,
                        *self._limits,
                    )
                continue
            self._ports[key] = port
            service = fold(definition.service_id)
            found[service] = (*found.get(service, ()), ExposedCheck((self._host, port), local_port, path))
        return found

    def port(self, check_id: str) -> int:
        """Return the sidecar port that the check connects to, or 0 if the check does not use the sidecar."""
        return self._ports.get(fold(check_id), 0)

    def rerouted(self, definition: CheckDefinition) -> CheckDefinition:
        """Return the check definition with the sidecar as its target, or unchanged if the check has no sidecar port."""
        port = self.port(definition.check_id)
        if not port:
            return definition
        if definition.http:
            parts = urlsplit(definition.http)
            credentials, at, _ = parts.netloc.rpartition("@")
            url = parts._replace(netloc=f"{credentials}{at}{self._host}:{port}").geturl()
            return msgspec.structs.replace(definition, http=url)
        _, slash, service = definition.grpc.partition("/")
        return msgspec.structs.replace(definition, grpc=f"{join_address((self._host, port))}{slash}{service}")


def _target(definition: CheckDefinition) -> tuple[int, str] | None:
    """Return the application port and URL path that a check requests. The path is empty for gRPC.

    Returns None if the check cannot use a sidecar: only HTTP and gRPC checks without TLS can.
    """
    if definition.http:
        try:
            parts = urlsplit(definition.http)
            return (parts.port or 80, parts.path or "/") if parts.scheme == "http" else None
        except ValueError:
            return None  # running the check reports the invalid URL
    if definition.grpc and not definition.grpc_use_tls:
        address = split_address(definition.grpc.partition("/")[0])
        return None if address is None else (address[1], "")
    return None
