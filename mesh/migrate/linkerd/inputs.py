"""The input's resources by kind, and readers for the values that several kinds have."""

import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final

from mesh.migrate.conversion import UNKNOWN_FIELD, Field, Json, Report, Unconvertible, resource
from mesh.migrate.linkerd.settings import Settings
from mesh.migrate.selectors import text_map
from mesh.model.duration import parse_duration_ns

POLICY_GROUP: Final = "policy.linkerd.io"
GATEWAY_GROUP: Final = "gateway.networking.k8s.io"
WORKLOAD_KINDS: Final = (
    "Deployment", "StatefulSet", "DaemonSet", "ReplicaSet", "Job", "CronJob", "Pod", "Rollout",
    "ReplicationController", "DeploymentConfig",
)  # fmt: skip
ROUTE_KINDS: Final = ("HTTPRoute", "GRPCRoute", "TCPRoute", "TLSRoute")

_KINDS: Final = {
    POLICY_GROUP: (
        "Server", "ServerAuthorization", "AuthorizationPolicy", "MeshTLSAuthentication", "NetworkAuthentication",
        "HTTPRoute", "HTTPLocalRateLimitPolicy",
    ),
    "linkerd.io": ("ServiceProfile",),
    "split.smi-spec.io": ("TrafficSplit",),
    GATEWAY_GROUP: ROUTE_KINDS,
    "": ("Service", "Namespace", "Pod", "ReplicationController"),
    "apps": WORKLOAD_KINDS,
    "apps.openshift.io": ("DeploymentConfig",),
    "batch": WORKLOAD_KINDS,
    "argoproj.io": ("Rollout",),
}  # fmt: skip
_ADVICE: Final = {
    "EgressNetwork": "use ServiceEntries, and a Sidecar with `outboundTrafficPolicy: {mode: REGISTRY_ONLY}`",
    "ExternalWorkload": "run an agent on that machine, and register the service with it",
    "HTTPRouteGroup": "Linkerd does not implement it, so remove it",
    "TrafficTarget": "Linkerd does not implement it, so remove it",
    "Link": "connect the clusters with `mesh peering`",
}
_NAME: Final = re.compile(r"[a-z0-9](?:[a-z0-9.-]{0,251}[a-z0-9])?")
_DAYS: Final = re.compile(r"([0-9]{1,5})d")


@dataclass(frozen=True, eq=False)
class Resource:
    """One object of the input. `created` is its creation time, which only an export from a cluster has."""

    group: str
    kind: str
    namespace: str
    name: str
    created: str
    labels: dict[str, str]
    annotations: dict[str, Field]
    document: Field
    _unknown: list[Field] = field(default_factory=list)

    @property
    def spec(self) -> Field:
        """The resource's `spec`."""
        return self.document["spec"]

    def require_all_read(self) -> None:
        """Raise Unconvertible for the first unknown field. It may be a misspelled restriction."""
        self._unknown.extend(self.document.unread())  # once reported, a field counts as read
        if self._unknown:
            raise Unconvertible(self._unknown[0], UNKNOWN_FIELD)


class Inputs:
    """The resources of one conversion, with its settings and its report.

    `incomplete` has the namespaces that lack a Server or a route, each with the resource that refers to it.
    """

    def __init__(self, documents: Iterable[Field], settings: Settings) -> None:
        self.settings = settings
        self.report = Report()
        self._resources: dict[tuple[str, str, str, str], Resource] = {}
        self._written: set[tuple[str, str, str]] = set()
        self._is_damaged = False
        self.incomplete: dict[str, Resource] = {}
        for document in documents:
            with self.essential():
                self._add(document)

    @contextmanager
    def essential(self) -> Iterator[None]:
        """Report an Unconvertible from the `with` block as an error that damages the input."""
        try:
            yield
        except Unconvertible as error:
            self.report.error(error.field, str(error))
            self._is_damaged = True

    def is_closed(self, namespace: str) -> bool:
        """Return whether an invalid or missing resource may restrict any call here, so that no policy may allow one."""
        return self._is_damaged or namespace in self.incomplete

    def of(self, *kinds: str) -> list[Resource]:
        """Return the resources of these kinds, the oldest first, and otherwise in the input's order."""
        return sorted((one for one in self._resources.values() if one.kind in kinds), key=lambda one: one.created)

    def get(self, group: str, kind: str, namespace: str, name: Field) -> Resource | None:
        """Return the resource that a field refers to, or None if the input lacks it."""
        return self._resources.get((group, kind, namespace, name.required().text()))

    def target(self, group: str, kind: str, source: Resource, name: Field) -> Resource:
        """Return the Server or the route that `source` refers to. Raise Unconvertible if the input lacks it.

        If it exists in the cluster, it denies calls that the rest of the input allows, to any pod of the namespace.
        """
        found = self.get(group, kind, source.namespace, name)
        if found is None:
            self.incomplete.setdefault(source.namespace, source)
            raise Unconvertible(
                name,
                f"the {kind} {source.namespace}/{name.text()} is not in the input, and may restrict any pod in "
                f"{source.namespace}; add its file, or remove this reference if the cluster has no such {kind}",
            )
        return found

    def write(self, api_version: str, kind: str, source: Resource, spec: Json, *, name: str = "", **more: Json) -> None:
        """Add a resource that replaces `source`. A name that is taken gets a number. `more` extends the metadata."""
        unique, number = name or source.name, 1
        while (kind, source.namespace, unique) in self._written:
            number += 1
            unique = f"{(name or source.name)[:240].rstrip('.-')}-{number}"
        self._written.add((kind, source.namespace, unique))
        body = resource(api_version, kind, unique, source.namespace, spec)
        body["metadata"] |= {key: value for key, value in more.items() if value}
        subject = source.name if source.kind == "Namespace" else f"{source.namespace}/{source.name}"
        self.report.add(body, source.document, f"{source.kind} {subject}")

    def _add(self, document: Field) -> None:
        group, kind = document["apiVersion"].required().text().rpartition("/")[0], document["kind"].required().text()
        if kind not in _KINDS.get(group, ()):
            is_linkerds = f".{group}".endswith((".linkerd.io", ".smi-spec.io"))
            if is_linkerds and kind in _ADVICE:
                self.report.error(document["kind"], f"{kind} is not converted; {_ADVICE[kind]}")
            elif is_linkerds or (kind in _KINDS[POLICY_GROUP] and "linkerd" in group):
                raise Unconvertible(document["kind"], f"{kind} of {group} is unknown; check the spelling of both")
            else:
                self.report.note(document["kind"], f"skipped: {kind} does not configure Linkerd")
            return
        metadata = document["metadata"]
        metadata.take()
        document["status"].take()
        name = valid_name(metadata["name"])
        namespace = name if kind == "Namespace" else valid_name(metadata["namespace"], self.settings.namespace)
        if (group, kind, namespace, name) in self._resources:
            self.report.warn(metadata["name"], f"this replaces an earlier {kind} {namespace}/{name} in the input")
        self._resources[group, kind, namespace, name] = Resource(
            group,
            kind,
            namespace,
            name,
            metadata["creationTimestamp"].text(),
            text_map(metadata["labels"]),
            metadata["annotations"].members(),
            document,
        )


def valid_name(given: Field, default: str = "") -> str:
    """Return the name of a Kubernetes object. Without a default, it is required."""
    name = given.text() or default or given.required().text()
    if not _NAME.fullmatch(name):
        raise Unconvertible(given, f"{name!r} is not a valid name; use lowercase letters, digits, `-` and `.`")
    return name


def duration(given: Field) -> str:
    """Return a duration in a form that Mesh reads. Linkerd also has the unit `d`."""
    text = given.text().strip()
    if days := _DAYS.fullmatch(text):
        return f"{24 * int(days[1])}h"
    try:
        if parse_duration_ns(text) >= 0:
            return text
    except ValueError:
        pass
    raise Unconvertible(given, f"{text!r} is not a duration such as 10s or 250ms")


def seconds(given: Field | None, default: float, *, least: float, most: float) -> float:
    """Return a duration in seconds."""
    if not given:
        return default
    value = parse_duration_ns(duration(given)) / 1e9
    if not least <= value <= most:
        raise Unconvertible(given, f"the duration must be from {least:g} to {most:.0f} seconds")
    return value


def number(given: Field | None, default: float, *, most: float) -> float:
    """Return a number from 0 to `most`."""
    if not given:
        return default
    try:
        if 0 <= float(given.text()) <= most:
            return float(given.text())
    except ValueError:
        pass
    raise Unconvertible(given, f"{given.text()!r} is not a number from 0 to {most:g}")
