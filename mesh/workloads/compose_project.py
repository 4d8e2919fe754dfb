"""The services of a Compose project that can join the mesh, and the calls that would stop working."""

import re
from collections.abc import Iterable, Iterator
from typing import Any

import msgspec

from mesh.errors import ConfigError
from mesh.workloads.labels import (
    COMPOSE_PROJECT,
    COMPOSE_SERVICE,
    OPEN_PORTS,
    RUNTIME,
    SERVICE,
    Labels,
    ignored_labels,
    parse_labels,
)


class Project(msgspec.Struct, frozen=True, kw_only=True):
    """The output of `docker compose config`."""

    name: str
    services: dict[str, dict[str, Any]] = {}
    networks: dict[str, dict[str, Any] | None] = {}

    def with_runtime(self, names: Iterable[str]) -> Project:
        changed = {name: self.services[name] | {"runtime": RUNTIME} for name in names}
        return msgspec.structs.replace(self, services=self.services | changed)


def reason_to_stay_outside(service: dict[str, Any]) -> str:
    """Return why a service cannot have the runtime, or ""."""
    mode, runtime = service.get("network_mode", ""), service.get("runtime", RUNTIME)
    if mode.startswith(("service:", "container:")):
        return f"it shares the network of {mode.partition(':')[2]}, and so its identity"
    if mode in ("host", "none"):
        return f"it has `network_mode: {mode}`"
    if runtime != RUNTIME:
        return f"it has `runtime: {runtime}`"
    if any(one.get("target") == "/etc/hosts" for one in service.get("volumes", ())):
        return "it mounts its own /etc/hosts"
    return ""


def joining_services(project: Project) -> dict[str, Labels]:
    """Return the settings of the services that can join. Raises ConfigError."""
    found: dict[str, Labels] = {}
    named: dict[str, str] = {}
    for name, service in sorted(project.services.items()):
        if not reason_to_stay_outside(service):
            own = {key: value for key, value in service.get("labels", {}).items() if value}
            try:
                labels = found[name] = parse_labels(own | {COMPOSE_PROJECT: project.name, COMPOSE_SERVICE: name})
            except ConfigError as error:
                raise ConfigError(f"the service {name} cannot join: {error}") from error
            if labels.is_automatic and named.setdefault(labels.service, name) != name:
                raise ConfigError(f"{named[labels.service]} and {name} would both be {labels.service}; rename one")
    return found


def project_warnings(project: Project, joining: dict[str, Labels]) -> Iterator[str]:
    """Yield each kind of call that works without Mesh and not with it, with its fix, and each ignored label."""
    fix = f"give each of their callees the label {OPEN_PORTS}"
    for name, service in sorted(project.services.items()):
        mode = service.get("network_mode", "")
        yield from (f"{name}: {text}" for text in ignored_labels(service.get("labels", {})))
        if name not in joining:
            if not mode:
                yield f"the containers of {name} get no sidecar, so they can call only their neighbours"
            elif not re.match("none$|service:|container:", mode):
                yield f"the containers of {name} can call only published ports; for other ports, {fix}"
        elif not joining[name].is_automatic:
            yield f"{name} has the label {SERVICE}, so calls to and from it need intentions and declared ports"
        elif service.get("privileged") or any(one.endswith("NET_ADMIN") for one in service.get("cap_add", ())):
            yield f"if {name} routes for other hosts, as a VPN does, they cannot connect to its neighbours"
    has_aliases = any(labels.upstreams for labels in joining.values())
    for name, labels in joining.items():
        if project.services[name].get("pre_start") and (has_aliases or labels.egress):
            lost = "call its neighbours, because of its egress rules" if labels.egress else "use the project's aliases"
            yield f"a pre_start hook of {name} that starts without the runtime cannot {lost}; make it a service"
    if fixed := [name for name in joining if _has_fixed_ipv6(project.services[name])]:
        yield f"callees will not see the fixed IPv6 addresses of {', '.join(fixed)}; if they check those, {fix}"
    for name, network in sorted(project.networks.items()):
        settings = network or {}
        if settings.get("external") or settings.get("driver", "bridge") != "bridge":
            yield f"callers in the network {name} that are outside the mesh reach only published ports; {fix}"


def _has_fixed_ipv6(service: dict[str, Any]) -> bool:
    return any(one and "ipv6_address" in one for one in service.get("networks", {}).values())
